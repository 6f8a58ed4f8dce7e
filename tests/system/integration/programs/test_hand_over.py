"""A program acquires with ``renew=False``, passes the LockID on and exits. Another program releases by that id."""

import os
import subprocess
import sys

import pytest

import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from tests.support.sampling import mostly_long

THREADS = """
import os, sys, holdfast.sync
print(holdfast.sync.connect().lock(sys.argv[1], ttl=3600, renew=False).acquire().id, flush=True)
"""
ASYNCIO = """
import asyncio, sys, holdfast

async def main():
    global client
    client = await holdfast.connect()
    print((await client.lock(sys.argv[1], ttl=3600, renew=False).acquire()).id)

asyncio.run(main())
"""
CHILD_EXITS = """
if os.fork() == 0:
    sys.exit()
os.wait()
os._exit(0)
"""
PROGRAMS = {
    "threads": (THREADS, True),
    "asyncio": (ASYNCIO, True),
    "killed": (THREADS + "os._exit(0)", False),
    "forked": (THREADS + CHILD_EXITS, False),
}


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


@pytest.mark.parametrize("name", mostly_long(PROGRAMS))
def test_release_by_id_frees_the_lock_only_if_its_holder_exited_cleanly(cluster, name):
    program, is_handed_over = PROGRAMS[name]
    environment = {**os.environ, **cluster.environment}
    lock_id = subprocess.check_output([sys.executable, "-c", program, name], env=environment, text=True, timeout=60)
    with holdfast.sync.connect(cluster.url, cluster.api_key) as client:
        assert client.check(lock_id.strip())
        client.release(lock_id.strip())
        assert (client.try_lock(name) is not None) == is_handed_over
