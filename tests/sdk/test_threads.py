"""Edge cases of the client for threads: signals, forks, blocking callbacks and closed clients."""

from __future__ import annotations

import asyncio

import pytest

import holdfast
import holdfast.sync
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.stream import pack
from tests.sdk.programs import GEVENT, output_at
from tests.sdk.service import KEY, Service
from tests.support.sampling import mostly_long

pytestmark = pytest.mark.suite("test-integration")


async def test_closed_client_raises_client_closed_in_multithreaded_program(service: Service) -> None:
    program = """
import threading
import holdfast.sync

threading.Thread(target=threading.Event().wait, daemon=True).start()
client = holdfast.sync.connect()
client.close()
client.close()
try:
    client.get("a")
except holdfast.ClientClosed:
    print("closed")
"""
    assert await output_at(service.url, program) == "closed"


async def test_lock_object_of_a_steal_does_not_steal_again(service: Service) -> None:
    program = """
import holdfast.sync

with holdfast.sync.connect() as client:
    stolen = client.steal("a", now=True)
    stolen.release()
    theirs = client.lock("a").acquire()
    print(stolen.acquire(blocking=False), theirs.owned())
"""
    assert await output_at(service.url, program) == "False True"


@pytest.mark.long
async def test_client_preserves_signal_mask_of_program(service: Service) -> None:
    program = """
import signal
import holdfast.sync

undone = 0
with holdfast.sync.connect() as client:
    for _ in range(50):
        for how in (signal.SIG_BLOCK, signal.SIG_UNBLOCK):
            signal.pthread_sigmask(how, {signal.SIGUSR1})
            before = signal.pthread_sigmask(signal.SIG_BLOCK, ())
            client.get("a")
            undone += signal.pthread_sigmask(signal.SIG_BLOCK, ()) != before
print(undone)
"""
    assert await output_at(service.url, program) == "0"


@pytest.mark.long
@pytest.mark.parametrize("order", GEVENT)
async def test_client_under_gevent_renews_lock_and_leaves_signals_unblocked(service: Service, order: str) -> None:
    pytest.importorskip("gevent")
    program = f"""{GEVENT[order]}
import signal
import gevent
import holdfast.sync

with holdfast.sync.connect() as client, client.lock("a", ttl=0.5) as lock:
    lock.on_lost(print)
    gevent.sleep(0.7)
    print(lock.held, signal.pthread_sigmask(signal.SIG_BLOCK, ()))
"""
    assert await output_at(service.url, program) == "True set()"


@pytest.mark.long
@pytest.mark.parametrize("order", GEVENT)
async def test_waiting_greenlet_ends_in_a_forked_child(service: Service, order: str) -> None:
    pytest.importorskip("gevent")
    program = f"""{GEVENT[order]}
import os
import gevent
import holdfast.sync

def wait():
    try:
        client.lock("a", wait=None).acquire().release()
    except holdfast.HoldfastError as error:
        return error

with holdfast.sync.connect() as client:
    with client.lock("a", ttl=60):
        waiter = gevent.spawn(wait)
        while not client.get("a").waiters:
            gevent.sleep(0.05)
        gevent.sleep(1.2)  # The waiter leaves its call to the background thread.
        if not (child := os.fork()):
            waiter.join(20)
            os._exit(0 if waiter.value else 1)
        status = os.waitpid(child, 0)[1]
    print(status, waiter.get())
"""
    assert await output_at(service.url, program) == "0 None"


@pytest.mark.long
async def test_acquire_interrupted_just_after_grant_leaves_nothing_held(service: Service) -> None:
    """The acquire is the client's first and last call, so no background thread exists yet to release the lock."""
    program = """
import os, signal, time
import holdfast.sync
from holdfast.core.lock import Hold

class Limit(Exception):
    pass

def limit(number, frame):
    raise Limit

def held(self, token, _held=Hold._held):
    _held(self, token)
    os.kill(os.getpid(), signal.SIGUSR1)

signal.signal(signal.SIGUSR1, limit)
Hold._held = held
client, operator = holdfast.sync.connect(), holdfast.sync.connect()
try:
    client.lock("a").acquire()
except Limit:
    Hold._held = held.__defaults__[0]
until = time.monotonic() + 5
while operator.get("a").held and time.monotonic() < until:
    time.sleep(0.01)
print(operator.get("a").held)
"""
    assert await output_at(service.url, program) == "False"


async def test_closed_client_leaves_no_open_file_descriptors(service: Service) -> None:
    program = """
import gc, os
import holdfast.sync

gc.disable()
before = os.listdir("/proc/self/fd")
for _ in range(5):
    with holdfast.sync.connect() as client, client.lock("a"):
        pass
print(len(os.listdir("/proc/self/fd")) - len(before))
"""
    assert await output_at(service.url, program) == "0"


@pytest.mark.long
async def test_call_that_completes_during_handover_to_another_thread_returns(service: Service) -> None:
    """The connecting thread completes the call just after the main thread has decided to wait for it."""
    program = """
import time
import holdfast.sync
from holdfast._transport.threaded import transport as blocking

def expect_late(call, _expect=blocking.BlockingCall.prepare_sleep):
    until = time.monotonic() + 5
    while not call.is_done and time.monotonic() < until:
        time.sleep(0.001)
    _expect(call)

alone = iter([True])
blocking.signals_can_be_blocked = lambda now_ms: next(alone, False)
blocking.BlockingCall.prepare_sleep = expect_late
client = holdfast.sync.connect()
blocking.BlockingCall.prepare_sleep = expect_late.__defaults__[0]
with client:
    print(client.connected)
"""
    assert await output_at(service.url, program) == "True"


@pytest.mark.long
async def test_interrupted_close_still_closes_client(service: Service) -> None:
    program = """
import signal, threading, time, traceback
import holdfast.sync

class Limit(Exception):
    pass

def limit(number, frame):
    if any(caller.f_code.co_name == "run" for caller, _ in traceback.walk_stack(frame)):
        raise Limit
    signal.setitimer(signal.ITIMER_REAL, 0.0002)  # Under load the signal can arrive before close() has begun.

signal.signal(signal.SIGALRM, limit)
for turn in range(40):
    client = holdfast.sync.connect()
    client.lock("a" + str(turn)).acquire()
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.0002 + turn * 0.00003)
        while True:
            client.close()
    except Limit:
        pass
until = time.monotonic() + 5
while threading.active_count() > 1 and time.monotonic() < until:
    time.sleep(0.01)
print(threading.active_count())
"""
    assert await output_at(service.url, program) == "1"


@pytest.mark.long
async def test_lost_event_of_a_lock_is_set_even_while_another_callback_blocks(service: Service) -> None:
    program = """
import threading
import holdfast.sync

with holdfast.sync.connect() as client, holdfast.sync.connect() as operator:
    first, second = client.lock("first").acquire(), client.lock("second").acquire()
    busy, done = threading.Event(), threading.Event()
    first.on_lost(lambda reason: (busy.set(), done.wait()))
    operator.force_release("first", now=True)
    assert busy.wait(15)
    operator.force_release("second", now=True)
    print(second.lost.wait(15))
    done.set()
"""
    assert await output_at(service.url, program) == "True"


@pytest.mark.long
async def test_watch_of_parent_raises_client_closed_in_forked_child(service: Service) -> None:
    program = """
import os
import holdfast.sync

client = holdfast.sync.connect()
changes = client.watch("a")
next(changes)
if os.fork() == 0:
    try:
        next(changes)
    except holdfast.ClientClosed:
        os._exit(0)
print(os.wait()[1])
client.close()
"""
    assert await output_at(service.url, program) == "0"


@pytest.mark.long
async def test_invalid_welcome_message_is_reported_as_the_cause_of_the_failure_to_connect(service: Service) -> None:
    async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(pack(Msg.WELCOME, 0, 1, b"?"))
        await reader.read()
        writer.close()

    server = await asyncio.start_server(greet, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    program = f"""
import holdfast.sync

try:
    holdfast.sync.connect("holdfast://127.0.0.1:{port}", timeout=0.5)
except holdfast.Unavailable as error:
    print(error)
"""
    async with server:
        assert "invalid message" in await output_at(service.url, program)


@pytest.mark.long
async def test_locks_are_reported_lost_when_an_exception_interrupts_the_turn_of_a_lone_caller(service: Service) -> None:
    """An exception is raised in the middle of the client's own code, as asynchronous thread timeouts do."""
    program = """
import threading
import holdfast.sync

class Limit(BaseException):
    pass

async def interrupted():
    raise Limit

def limited():
    try:
        lock._grant.transport.run(interrupted())
    except Limit:
        print("limited")

with holdfast.sync.connect() as client:
    lock, told = client.lock("a", ttl=1), threading.Event()
    lock.on_lost(lambda reason: told.set())
    try:
        with lock:
            limited()
            print(lock.held, lock.lost.wait(15), told.wait(15))
    except holdfast.LockLost:
        print("lost")
    with lock:
        print(lock.held, lock.lost.is_set())
"""
    assert (await output_at(service.url, program)).split("\n") == ["limited", "False True True", "lost", "True False"]


@pytest.mark.long
async def test_late_release_after_client_restart_does_not_release_newer_grant(service: Service) -> None:
    """Another thread has acquired the lock through the same object in the meantime."""
    program = """
import threading
import holdfast.sync

begun, over = threading.Event(), threading.Event()

def work():
    with lock:
        begun.set()
        over.wait(15)
        print(lock.held, client.get("a").held)

with holdfast.sync.connect() as client:
    for leave in ("block", "release"):
        lock = client.lock("a", ttl=0.5)
        thread = threading.Thread(target=work)
        try:
            with lock if leave == "block" else lock.acquire() and client.lock("b"):
                link = lock._grant.transport
                link._abort(TimeoutError("a time limit"))
                thread.start()
                begun.wait(15)
                if leave == "release":
                    lock.release()
        except holdfast.LockLost:
            print("lost")
        over.set()
        thread.join()
        begun.clear()
        over.clear()
        with lock:
            print(lock.held)
"""
    assert (await output_at(service.url, program)).split("\n") == ["lost", "True True", "True"] * 2


@pytest.mark.long
async def test_interruption_at_start_of_block_exit_leaves_nothing_held(service: Service) -> None:
    program = """
import sys, time
import holdfast.sync

class Limit(Exception):
    pass

def limit(frame, event, argument):
    if event == "call" and frame.f_code.co_name == "__exit__" and "holdfast" in frame.f_code.co_filename:
        sys.setprofile(None)
        raise Limit

client, operator = holdfast.sync.connect(), holdfast.sync.connect()
try:
    with client.lock("a"):
        sys.setprofile(limit)
except Limit:
    print("interrupted")
until = time.monotonic() + 5
while operator.get("a").held and time.monotonic() < until:
    time.sleep(0.01)
print(operator.get("a").held)
"""
    assert (await output_at(service.url, program)).split("\n") == ["interrupted", "False"]


@pytest.mark.long
async def test_short_lease_is_renewed_while_signal_handler_blocks_reading_thread(service: Service) -> None:
    program = """
import signal, time
import holdfast.sync

def handler(number, frame):
    until = time.monotonic() + 1.5
    while time.monotonic() < until:
        seen.add(lock.held)

seen = set()
with holdfast.sync.connect() as client, holdfast.sync.connect() as other, other.lock("busy"):
    lock = client.lock("short", ttl=0.5).acquire()
    signal.signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    print(client.lock("busy").acquire(timeout=0.5), seen)
"""
    assert await output_at(service.url, program) == "False {True}"


@pytest.mark.long
async def test_calls_proceed_while_log_handler_is_locked(service: Service) -> None:
    """This happens when a signal handler calls the client while the program is writing a log record."""
    program = """
import logging, sys, threading
import holdfast.sync

logging.basicConfig(stream=sys.stdout, format="%(message)s")
threading.Thread(target=threading.Event().wait, daemon=True).start()
with holdfast.sync.connect() as client, holdfast.sync.connect() as operator:
    lock = client.lock("a").acquire()
    handler = logging.getLogger().handlers[0]
    handler.acquire()
    operator.force_release("a", now=True)
    print(lock.lost.wait(15), client.get("a").held)
    handler.release()
"""
    assert (await output_at(service.url, program)).startswith("True False")


CHILDREN = {
    "multiprocessing": """
import multiprocessing
context = multiprocessing.get_context("fork")
""",
    "billiard, of Celery": """
import billiard.context
context = billiard.context.ForkContext()
""",
}


@pytest.mark.parametrize("children", mostly_long(CHILDREN.values()), ids=CHILDREN)
async def test_child_process_releases_its_locks_on_exit(service: Service, children: str) -> None:
    program = f"""{children}
import asyncio
import holdfast.sync

def work():
    global client, kept, lock
    client = holdfast.sync.connect()
    lock = client.lock("threads").acquire()

    async def main():
        global kept
        other = await holdfast.connect()
        kept = other, await other.lock("tasks").acquire()

    asyncio.run(main())

child = context.Process(target=work)
child.start()
child.join()
with holdfast.sync.connect() as client:
    print(client.lock("threads").locked(), client.lock("tasks").locked())
"""
    assert await output_at(service.url, program) == "False False"


@pytest.mark.long
async def test_threads_of_a_child_process_keep_their_locks_until_they_end(service: Service) -> None:
    program = """
import multiprocessing, threading, time
import holdfast.sync

def work():
    client = holdfast.sync.connect()

    def goes_on():
        with client.lock("a") as lock:
            while threading.main_thread().is_alive():
                time.sleep(0.001)
            print(client.check(lock.id), flush=True)

    threading.Thread(target=goes_on).start()
    client.get("a")

child = multiprocessing.get_context("fork").Process(target=work)
child.start()
child.join()
"""
    assert await output_at(service.url, program) == "True"


@pytest.mark.long
async def test_event_loop_in_daemon_thread_releases_locks_on_exit(service: Service) -> None:
    program = """
import asyncio, contextlib, threading
import holdfast

has_begun = threading.Event()

async def main():
    with contextlib.suppress(holdfast.LockLost):
        async with holdfast.connect() as client, client.lock("a"):
            has_begun.set()
            await asyncio.sleep(60)

threading.Thread(target=lambda: asyncio.run(main()), daemon=True).start()
has_begun.wait()
"""
    await output_at(service.url, program)
    # The release may come just after the end of the process. The lease would take 30 s.
    async with holdfast.connect(service.url, KEY) as client:
        assert await client.lock("a").acquire(timeout=10)


async def test_lock_object_can_be_acquired_again_after_timeout_or_loss(service: Service) -> None:
    program = """
import holdfast.sync

with holdfast.sync.connect() as client, holdfast.sync.connect() as other:
    lock = client.lock("a")
    with other.lock("a"):
        print(any(lock.acquire(timeout=0.001) for _ in range(50)))
    for _ in range(50):
        lock.acquire()
        other.force_release("a", now=True)
        lost = lock.lost.wait(15)
        try:
            lock.release()
        except holdfast.LockLost:
            pass
    lock.acquire()
    print(lost, lock.held)
"""
    assert await output_at(service.url, program) == "False\nTrue True"


@pytest.mark.long
@pytest.mark.parametrize("error", ["TimeoutError", "ValueError"])
async def test_exception_from_signal_handler_cancels_waiting_acquire(service: Service, error: str) -> None:
    program = f"""
import signal
import holdfast.sync

def limit(number, frame):
    raise {error}

signal.signal(signal.SIGALRM, limit)
with holdfast.sync.connect() as client, holdfast.sync.connect() as other, other.lock("a"):
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    try:
        client.lock("a", wait=10).acquire()
    except Exception as raised:
        print(type(raised).__name__, client.get("a").waiters)
"""
    assert await output_at(service.url, program) == f"{error} 0"


async def test_first_acquire_that_times_out_is_cancelled_without_a_further_call(service: Service) -> None:
    """The cancellation is lost with its connection, and only the client's background thread can resend it."""

    def acquire() -> holdfast.sync.Client:
        client = holdfast.sync.connect(service.url, KEY, timeout=1)
        service.refuse = go_silent
        with pytest.raises(holdfast.Unavailable):
            client.lock("a", ttl=600, wait=0).acquire()
        return client

    def go_silent(group: int, kinds: list[int]) -> None:
        if Kind.ACQUIRE in kinds:
            service.deaf = service.mute = True

    client = await asyncio.to_thread(acquire)
    try:
        service.cut()
        service.refuse = lambda group, kinds: None
        service.deaf = service.mute = False
        assert Kind.ACQUIRE in service.kinds()
        async with holdfast.connect(service.url, KEY) as other:
            assert await other.lock("a").acquire(timeout=15)
    finally:
        await asyncio.to_thread(client.close)


@pytest.mark.long
async def test_thread_of_a_c_library_keeps_a_dropped_lock_between_its_callbacks(service: Service) -> None:
    """Python discards the thread's locals after each callback. The destructor of a key serves as the second one."""
    program = """
import ctypes, time
import holdfast.sync

client, libc = holdfast.sync.connect(), ctypes.CDLL(None)
key, thread = ctypes.c_ulong(), ctypes.c_ulong()
callback = ctypes.CFUNCTYPE(None, ctypes.c_void_p)

@callback
def first(_):
    client.lock("a").acquire()
    libc.pthread_setspecific(key, ctypes.c_void_p(1))

@callback
def second(_):
    time.sleep(2.5)  # Nothing may release the lock meanwhile.
    print(client.get("a").held)

libc.pthread_key_create(ctypes.byref(key), second)
libc.pthread_create(ctypes.byref(thread), None, first, None)
libc.pthread_join(thread, None)
"""
    assert await output_at(service.url, program) == "True"


@pytest.mark.long
async def test_child_can_use_a_lock_for_which_the_parents_foreign_threads_contend(service: Service) -> None:
    program = """
import _thread, os, queue, time, warnings
import holdfast.sync

def work():
    lock.acquire()
    stop.get()
    lock.release()
    done.put(None)

warnings.simplefilter("ignore", DeprecationWarning)
client, stop, done = holdfast.sync.connect(), queue.Queue(), queue.Queue()
lock = client.lock("a")
for _ in range(2):
    _thread.start_new_thread(work, ())
while not client.get("a").waiters:  # Only polling shows that the second thread is queued.
    time.sleep(0.01)
if not (pid := os.fork()):
    print(lock.acquire(blocking=False), flush=True)
    os._exit(0)
os.waitpid(pid, 0)
for _ in range(2):
    stop.put(None)
    done.get()
"""
    assert await output_at(service.url, program) == "False"


@pytest.mark.long
async def test_child_forked_by_c_code_cannot_release_its_parents_nested_lock(service: Service) -> None:
    program = """
import ctypes, os
import holdfast.sync

lock = holdfast.sync.connect().lock("a", reentrant=True).acquire().acquire()
if not (pid := ctypes.PyDLL(None).fork()):
    try:
        lock.release()
    except holdfast.NotHeld:
        print("refused", flush=True)
    os._exit(0)
os.waitpid(pid, 0)
print(lock.owned())
"""
    assert await output_at(service.url, program) == "refused\nTrue"
