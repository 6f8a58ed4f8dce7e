"""Forks while the SDK's threads are connecting."""

import asyncio
import ssl
import sys

import pytest

from holdfast.cluster.certificates import make_certificates
from tests.sdk.service import KEY, Service

pytestmark = pytest.mark.suite("test-integration")

PRELUDE = """
import asyncio, os, socket, ssl, sys, threading, time
import holdfast, holdfast.sync

url, key, authority = sys.argv[1:]
os.environ["HOLDFAST_CA"] = authority
entered, forking, mutex = threading.Event(), threading.Event(), threading.Lock()
os.register_at_fork(before=forking.set)

def slow(function):
    '''Hold a mutex, as the C library does, until after a fork has begun.'''
    def call(*arguments, **options):
        with mutex:
            if not entered.is_set():
                entered.set()
                forking.wait()
                time.sleep(0.05)
            return function(*arguments, **options)
    return call

def fork(check):
    if (pid := os.fork()) == 0:
        os._exit(0 if check() else 1)
    assert os.waitpid(pid, 0)[1] == 0

async def use_asyncio():
    async with holdfast.connect(url, key, timeout=20) as client:
        await asyncio.Event().wait()

client = holdfast.sync.connect(url, key, lazy=True, timeout=20)
"""
DIAL = {
    "threads": "client.on_connection(bool)",
    "asyncio": "threading.Thread(target=asyncio.run, args=[use_asyncio()], daemon=True).start()",
}


@pytest.fixture
async def run(tmp_path):
    make_certificates(tmp_path, "test", [1])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "router.pem", tmp_path / "router-key.pem")
    service = Service()
    await service.start(tls=context)

    async def run(*lines):
        arguments = service.url.replace("127.0.0.1", "localhost"), KEY, tmp_path / "authority.pem"
        process = await asyncio.create_subprocess_exec(sys.executable, "-c", "\n".join([PRELUDE, *lines]), *arguments)
        try:
            assert await asyncio.wait_for(process.wait(), 40) == 0
        finally:
            if process.returncode is None:
                process.kill()

    yield run
    await service.stop()


@pytest.mark.parametrize("kind", DIAL)
@pytest.mark.parametrize("function", ["socket.getaddrinfo", "ssl.SSLObject.do_handshake"])
async def test_fork_waits_for_lookup_and_handshake(run, kind, function):
    await run(
        f"{function} = slow({function})",
        DIAL[kind],
        "entered.wait()",
        "fork(lambda: not mutex.locked() and not client.get('a').holders)",
    )


async def test_fork_does_not_wait_forever_for_a_hung_lookup(run):
    await run(
        "holdfast._util.fork.FORK_WAIT_S = 0.1",
        "socket.getaddrinfo = lambda *_, **__: entered.set() or time.sleep(3600)",
        DIAL["threads"],
        "entered.wait()",
        "fork(lambda: True)",
    )


async def test_child_of_a_fork_in_c_collects_its_client_without_ending_the_parents_tls_session(run):
    await run(
        "import ctypes, gc, logging",
        "client.get('a')",
        "logging.getLogger('holdfast').addFilter(lambda record: os._exit(1))  # A lost connection is logged.",
        "time.sleep(0.1)  # No thread may wait for the GIL during the fork.",
        "if not (pid := ctypes.PyDLL(None).fork()): del client; gc.collect(); os._exit(0)",
        "os.waitpid(pid, 0)",
        "client.get('a')",
        "time.sleep(0.1)",
    )


async def test_child_does_not_use_the_parents_cache(run):
    await run(
        "client.get('a', cache=True)",
        "def sees_its_lock():",
        "    with holdfast.sync.connect(url, key) as other, other.lock('a'): return client.get('a', cache=True).held",
        "fork(sees_its_lock)",
    )


async def test_lazy_client_starts_no_thread_until_it_is_used(run):
    await run(
        "socket.getaddrinfo = slow(socket.getaddrinfo)",
        "holdfast.sync.connect(url, key, lazy=True).close()",
        "assert threading.active_count() == 1 and not entered.is_set()",
        "forking.set()",
        "while not client.connected: time.sleep(0.001)",
    )


@pytest.mark.parametrize("function", ["socket.getaddrinfo", "ssl.SSLSocket.do_handshake"])
async def test_fork_waits_for_the_threads_of_fetch_status(run, function):
    await run(
        "from holdfast._transport.url import parse_url",
        "from holdfast.cluster.status import fetch_status",
        f"{function} = slow({function})",
        "threading.Thread(target=fetch_status, args=[parse_url(url), key], daemon=True).start()",
        "entered.wait()",
        "fork(lambda: not mutex.locked())",
    )
