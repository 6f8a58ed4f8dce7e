"""The keeper of the client for threads: it sleeps while callers listen, and misses nothing when they stop."""

from __future__ import annotations

import select
from pathlib import Path

import pytest

from holdfast.cluster.certificates import make_certificates
from holdfast_common.protocol.security.tls import TlsFiles, listening_context
from tests.sdk.programs import GEVENT, UNTIL, output_at
from tests.sdk.service import Service

pytestmark = pytest.mark.suite("test-integration")

needs_epoll = pytest.mark.skipif(not hasattr(select, "epoll"), reason="the keeper needs epoll to stand by")

SYSTEMS = [
    pytest.param("", id="default"),
    pytest.param("import select; vars(select).pop('epoll', None)", id="without epoll", marks=pytest.mark.long),
    *(pytest.param(start, id=f"gevent {order}", marks=pytest.mark.long) for order, start in GEVENT.items()),
]

WITHOUT_TIMERS = f"""{UNTIL}
import os, signal, sys, threading
import holdfast.sync
from holdfast._transport.threaded import transport as blocking

# No timer makes up for a missed wake-up.
blocking.DOZE_S = 1000.0
blocking.BlockingTransport.wake = lambda link, due_ms: None
holdfast._sync.process.ProcessClient.release_at_exit = lambda process: None  # It needs a timer.
client, operator = holdfast.sync.connect(), holdfast.sync.connect()

def loss_is_reported_after(action):
    lock = client.lock("watched", ttl=600).acquire()
    lost = lock.lost
    action()
    operator.force_release("watched", now=True)
    return lost.wait(15)

def cycles(name="a", count=20):
    for _ in range(count):
        with client.lock(name):
            pass

def in_threads():
    threads = [threading.Thread(target=cycles, args=(str(number),)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
"""


def skip_unless_available(system: str) -> None:
    if "gevent" in system:
        pytest.importorskip("gevent")


@needs_epoll
async def test_keeper_takes_no_turns_while_one_thread_makes_calls(service: Service) -> None:
    program = f"""{WITHOUT_TIMERS}
blocking.LISTEN_MS = 1e6  # On a busy machine, a call can take so long that its thread leaves it to the keeper.
cycles()
turns, stand_in = [], blocking.BlockingTransport._take_over_listening
blocking.BlockingTransport._take_over_listening = lambda link: (turns.append(link), stand_in(link))
cycles(count=50)
print(len(turns))
"""
    assert await output_at(service.url, program) == "0"


async def test_finished_calls_are_freed_without_the_garbage_collector(service: Service) -> None:
    program = f"""{WITHOUT_TIMERS}
import gc
gc.disable()
cycles(count=50)
print(sum(isinstance(each, blocking.BlockingCall) for each in gc.get_objects()) < 10)
"""
    assert await output_at(service.url, program) == "True"


@pytest.mark.long
async def test_timer_of_a_lazy_release_is_cleared_before_the_release_is_written(service: Service) -> None:
    program = f"""{WITHOUT_TIMERS}
cycles()
timers, flush = set(), blocking.BlockingTransport._flush
blocking.BlockingTransport._flush = lambda link, *rest: (timers.add(link._release_timer.due_ms), flush(link, *rest))
for _ in range(5):
    client.lock("a", release="lazy").acquire().release()
print(*timers)
"""
    assert await output_at(service.url, program) == "inf"


@pytest.mark.long
@pytest.mark.parametrize("system", SYSTEMS)
async def test_loss_is_reported_after_calls_have_ended_in_any_way(service: Service, system: str) -> None:
    skip_unless_available(system)
    program = f"""{system}{WITHOUT_TIMERS}
def interrupted():
    def limit(number, frame):
        raise TimeoutError

    signal.signal(signal.SIGALRM, limit)
    with operator.lock("busy"):
        try:
            if "gevent" in sys.modules:
                sys.modules["gevent"].Timeout(0.05, TimeoutError).start()
            else:
                signal.setitimer(signal.ITIMER_REAL, 0.05)
            client.lock("busy").acquire()
        except TimeoutError:
            pass

def forked():
    if os.fork() == 0:
        cycles("child")
        os._exit(0)
    os.wait()

def reconnected():
    link = client._process.transport
    old = link._connection
    link.call_soon(lambda: link.drop("a test"))
    until(lambda: link._connection not in (old, None))
    cycles()

actions = cycles, interrupted, forked, reconnected, in_threads
print(next((action.__name__ for action in actions if not loss_is_reported_after(action)), "none missed"))
"""
    assert await output_at(service.url, program) == "none missed"


@pytest.mark.long
async def test_loss_is_reported_between_calls_over_tls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_certificates(tmp_path / "tls", "c1", ())
    monkeypatch.setenv("HOLDFAST_CA", str(tmp_path / "tls" / "authority.pem"))
    service = Service()
    files = TlsFiles(tmp_path / "tls" / "router.pem", tmp_path / "tls" / "router-key.pem")
    await service.start(tls=listening_context(files))
    try:
        program = f"{WITHOUT_TIMERS}\nprint(loss_is_reported_after(cycles), loss_is_reported_after(in_threads))"
        assert await output_at(service.url, program) == "True True"
    finally:
        await service.stop()


@pytest.mark.parametrize("system", SYSTEMS)
async def test_sleeping_keeper_is_woken_for_an_earlier_timer(service: Service, system: str) -> None:
    skip_unless_available(system)
    program = f"""{system}{WITHOUT_TIMERS}
lock = client.lock("a", ttl=600).acquire()
link, fired = client._process.transport, threading.Event()

async def set_timer():
    link.core.after(10, fired.set)
    link._due_ms = link.core.clock() + 10

blocking.IDLE_CHECK_S = 1000.0
link.run(set_timer())
print(fired.wait(15))
"""
    assert await output_at(service.url, program) == "True"


@needs_epoll
@pytest.mark.long
async def test_threads_are_served_while_a_signal_handler_blocks_the_listener(service: Service) -> None:
    program = f"""{WITHOUT_TIMERS}
def handler(number, frame):
    link, has_run = client._process.transport, []
    link.call_soon(lambda: has_run.append(True))  # This wakes the keeper, as the next timer would.
    until(lambda: has_run)
    in_threads()
    busy.release()

cycles()
busy = operator.lock("busy").acquire()
signal.signal(signal.SIGALRM, handler)
signal.setitimer(signal.ITIMER_REAL, 0.2)
print(client.lock("busy").acquire().held)
"""
    assert await output_at(service.url, program) == "True"
