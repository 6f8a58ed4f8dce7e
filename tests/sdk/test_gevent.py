"""The client for threads under gevent, whenever the process is patched."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest

from holdfast.cluster.certificates import make_certificates
from tests.sdk.programs import GEVENT, output_at
from tests.sdk.service import Service

pytestmark = pytest.mark.suite("test-integration")

PATCH = "from gevent import monkey; monkey.patch_all()"
CREATE = 'client = holdfast.sync.connect(lazy=True, timeout=20); lock = client.lock("a", wait=30)'
STARTS = {
    **{order: f"{start}{CREATE}" for order, start in GEVENT.items()},
    "created first": f"import holdfast.sync\n{CREATE}\n{PATCH}",
    "used and forked first": f"""
import os, holdfast.sync
{CREATE}
with lock:
    pass
if child := os.fork():
    raise SystemExit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
{PATCH}""",
}
COUNT = """
import gevent

count = 0

def add():
    global count
    with lock:
        before = count
        gevent.sleep(0.005)
        count = before + 1

gevent.joinall([gevent.spawn(add) for _ in range(10)], raise_error=True)
print(count)
"""


@pytest.mark.long
@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
async def test_greenlets_take_turns_through_a_host_name(
    start: str, has_tls: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    context, service = None, Service()
    if has_tls:
        make_certificates(tmp_path, "test", [1])
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(tmp_path / "router.pem", tmp_path / "router-key.pem")
        monkeypatch.setenv("HOLDFAST_CA", str(tmp_path / "authority.pem"))
    await service.start(tls=context)
    try:
        assert await output_at(service.url.replace("127.0.0.1", "localhost"), STARTS[start] + COUNT) == "10"
    finally:
        await service.stop()


JOBS = """
from concurrent.futures import ThreadPoolExecutor

shared = client.lock("b", reentrant=True)
with ThreadPoolExecutor(1) as pool:
    print([pool.submit(shared.acquire, False).result() for _ in range(2)])
"""


@pytest.mark.long
@pytest.mark.parametrize("start", GEVENT)
async def test_next_job_of_a_pool_does_not_reenter_a_lock(start: str) -> None:
    service = Service()
    await service.start()
    try:
        assert await output_at(service.url, STARTS[start] + JOBS) == "[True, False]"
    finally:
        await service.stop()


async def test_time_limit_of_a_greenlet_costs_no_other_lock_when_its_call_starts_a_thread(service: Service) -> None:
    program = f"""
{PATCH}
import gevent, holdfast.sync

client = holdfast.sync.connect()
bystander, lock = client.lock("a").acquire(), client.lock("b", release="lazy").acquire()

def release():
    gevent.kill(gevent.getcurrent())  # This takes effect at the next switch.
    lock.release()  # The first lazy release starts the timer's thread.

gevent.sleep(0.01)
gevent.spawn(release).join()
print(bystander.owned())
"""
    assert await output_at(service.url, program) == "True"


@pytest.mark.long
async def test_ctrl_c_in_the_renewing_greenlet_reaches_the_main_one_and_costs_no_lock(service: Service) -> None:
    program = f"""
{PATCH}
import signal, time, gevent, greenlet, holdfast.sync

def interrupt_background(event, greenlets):
    if isinstance(greenlets[1], gevent.Greenlet):
        greenlet.settrace(None)
        signal.raise_signal(signal.SIGINT)

signal.signal(signal.SIGINT, signal.default_int_handler)
lock = holdfast.sync.connect().lock("a", ttl=5).acquire()
time.sleep(0.5)  # yields, so that the keeper starts
try:
    greenlet.settrace(interrupt_background)
    time.sleep(15)  # until the signal
except KeyboardInterrupt:
    time.sleep(6)  # longer than the TTL
    print(lock.held)
"""
    assert await output_at(service.url, program) == "True"


INTERRUPTED_CHECK = """
import gevent, threading

has_lock, may_end = threading.Event(), threading.Event()

def hold():
    lock.acquire()
    has_lock.set()
    may_end.wait()

with client.lock(lock.name):
    assert not lock.acquire(blocking=False)
holder = threading.Thread(target=hold)
holder.start()
has_lock.wait()
with gevent.Timeout(0.01, False):
    for _ in range(100_000):
        holder.is_alive()  # The timeout fires in here, and Python 3.11 then marks the thread as stopped.
print(lock.held)
may_end.set()
holder.join()
print(lock.locked())
"""


@pytest.mark.long
async def test_timeout_in_a_check_of_its_thread_does_not_give_a_grant_to_a_failed_caller() -> None:
    service = Service()
    await service.start()
    try:
        output = await output_at(service.url, f"{PATCH}\nimport holdfast.sync\n{CREATE}{INTERRUPTED_CHECK}")
        assert output.split() == ["False", "True"]
    finally:
        await service.stop()


ENDED_GREENLETS = """
import gevent

with client.lock("other", ttl=6) as other:
    gevent.spawn(lambda: client.lock("b", ttl=3).acquire().held).get()
    print(not client.lock("b").acquire(timeout=7))
    gevent.spawn(lock.acquire).get()
    print(lock.acquire(blocking=False), other.held)
"""


@pytest.mark.long
@pytest.mark.parametrize("start", STARTS)
async def test_greenlet_that_ends_releases_nothing(start: str) -> None:
    service = Service()
    await service.start()
    try:
        assert (await output_at(service.url, STARTS[start] + ENDED_GREENLETS)).split() == ["True", "False", "True"]
    finally:
        await service.stop()
