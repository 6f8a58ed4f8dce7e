"""Scripts with a lazy client at module level send work to real worker pools, whose workers take one lock in turn."""

import json
import subprocess
import sys
from itertools import pairwise

import pytest

import holdfast.sync
from tests.support.optional import module, needs

pytestmark = pytest.mark.long

SCRIPT = """
import asyncio, json, multiprocessing, os, time
import holdfast, holdfast.sync

client, aio = holdfast.sync.connect(lazy=True), holdfast.connect(lazy=True)
lock, named = client.lock(NAME), client.lock(lambda: NAME)

def turn(token):
    start = time.monotonic()
    time.sleep(0.03)
    return start, time.monotonic(), token, os.getpid()

def with_client():
    with client, client.lock(NAME) as held:
        return turn(held.token)

def with_lock(lock=lock):
    with lock:
        return turn(lock.token)

@client.lock(NAME)
def decorated():
    return turn(holdfast.current_token())

@named
def decorated_by_name():
    return turn(named.token)

@aio.lock(NAME)
async def coroutine():
    return turn(holdfast.current_token())

def with_asyncio():
    return asyncio.run(coroutine())

def keep(client):
    client.kept = client.lock(NAME, ttl=3600).acquire()

JOBS = [with_client, with_lock, decorated, decorated_by_name] * 4

if __name__ == "__main__":
"""
DASK = """
    import dask.array, distributed

    class Target:
        shape = (4,)

        def __setitem__(self, where, values):
            assert client.get(NAME).held

    with distributed.LocalCluster(
        n_workers=2, threads_per_worker=2, host="127.0.0.1", dashboard_address=None,
        scheduler_kwargs={"dashboard": False, "dashboard_address": "127.0.0.1:0"},
    ) as cluster, distributed.Client(cluster) as pool:
        workers = list(pool.nthreads())
        dask.array.store(dask.array.ones(4, chunks=1), Target(), lock=lock)
        jobs = [*JOBS, coroutine, coroutine, coroutine]
        turns = pool.gather([pool.submit(job, pure=False, workers=workers[n % 3 % 2]) for n, job in enumerate(jobs)])
"""
JOBLIB = """
    from joblib import Parallel, delayed

    def in_both_workers(job):
        open(f"{os.getpid()}.pid", "w").close()
        while sum(name.endswith(".pid") for name in os.listdir()) < 2:
            time.sleep(0.01)
        return job()

    turns = Parallel(n_jobs=2, batch_size=1)(delayed(in_both_workers)(job) for job in [*JOBS, *[with_asyncio] * 3])
"""
MULTIPROCESSING = """
    context = multiprocessing.get_context(METHOD)
    with context.Pool(1) as first, context.Pool(1) as second:
        results = [pool.map_async(with_lock, [lock] * 4) for pool in (first, second)]
        turns = [each for result in results for each in result.get()]
    (process := context.Process(target=keep, args=(client,))).start()
    process.join()
    assert process.exitcode == 0
"""


@pytest.mark.parametrize(
    "main",
    [
        pytest.param(DASK, id="dask", marks=needs(module("distributed"), module("numpy"))),
        pytest.param(JOBLIB, id="joblib", marks=needs(module("joblib"))),
        *(
            pytest.param(MULTIPROCESSING.replace("METHOD", repr(method)), id=method)
            for method in ("spawn", "forkserver", "fork")
        ),
    ],
)
def test_workers_take_one_lock_in_turn(service, settings, tmp_path, main):
    name = tmp_path.name
    (tmp_path / "main.py").write_text(f"NAME = {name!r}{SCRIPT}{main}    print(json.dumps(turns))\n")
    output = subprocess.check_output([sys.executable, "main.py"], cwd=tmp_path, env=settings, text=True, timeout=120)
    turns = sorted(json.loads(output))
    assert len({pid for *_, pid in turns}) == 2
    for (_, end, token, _), (start, _, next_token, _) in pairwise(turns):
        assert end <= start
        assert token < next_token
    with holdfast.sync.connect(service.url, service.api_key) as client:
        assert not client.get(name).held
