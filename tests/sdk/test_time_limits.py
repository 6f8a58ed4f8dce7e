"""A time limit that ends one thread's call costs no other thread of the client its lock."""

from __future__ import annotations

import pytest

from tests.sdk.programs import UNTIL, output_at
from tests.sdk.service import Service
from tests.sdk.test_keeper import SYSTEMS, skip_unless_available

LIMITS = f"""{UNTIL}
import gc, itertools, sys, threading
import holdfast.sync

class Limit(BaseException):
    pass

def start(work):
    (thread := threading.Thread(target=work)).start()
    return thread

def read_with(client, on_step):
    "Make a call, and run on_step whenever this thread enters a function of the transport."
    thread = threading.get_ident()

    def profile(frame, event, _):
        if event == "call" and threading.get_ident() == thread and "._transport." in frame.f_globals["__name__"]:
            on_step()

    gc.disable()  # The finalizer of an earlier client is no step of this call.
    try:
        sys.setprofile(profile)
        client.get("any")
    except Limit:
        return "interrupted"
    finally:
        sys.setprofile(None)
        gc.enable()
"""


@pytest.mark.parametrize("system", SYSTEMS)
async def test_time_limit_at_any_step_of_a_call_costs_no_other_lock(service: Service, system: str) -> None:
    skip_unless_available(system)
    program = f"""{system}{LIMITS}
def limit():
    if next(steps) == place:
        raise Limit

client, locks = holdfast.sync.connect(timeout=30), []
start(lambda: locks.append(client.lock("a", ttl=600).acquire())).join()
for place in itertools.count():
    steps, outcomes = itertools.count(), []
    start(lambda: outcomes.append(read_with(client, limit))).join()
    if outcomes == [None]:
        break
print(place > 3, locks[0].owned())
"""
    assert await output_at(service.url, program) == "True True"


@pytest.mark.long
@pytest.mark.parametrize("system", SYSTEMS[:2])
async def test_thread_that_arrives_during_an_interrupted_call_keeps_its_lock(service: Service, system: str) -> None:
    program = f"""{system}{LIMITS}
def acquire():
    lock = client.lock(str(place), ttl=600, wait=0)
    try:
        locks.append(lock.acquire())
    except holdfast.OutcomeUnknown:  # The client has restarted, and must not have sent the request.
        locks.append(lock.acquire())

def arrive_and_limit():
    step = next(steps)
    if step == place:
        threads.append(start(acquire))
        threads[0].join(0.05)  # It cannot finish while this thread does I/O.
    if step == place + 4:
        raise Limit

for place in itertools.count():
    steps, threads, locks = itertools.count(), [], []
    with holdfast.sync.connect(timeout=30) as client:
        read_with(client, arrive_and_limit)
        if not threads:
            break
        threads[0].join()
        assert locks[0].owned(), place
print(place > 3)
"""
    assert await output_at(service.url, program) == "True"


@pytest.mark.parametrize("system", SYSTEMS)
async def test_lone_caller_takes_the_socket_back_after_a_pause(service: Service, system: str) -> None:
    skip_unless_available(system)
    program = f"""{system}{LIMITS}
import socket, time

def work():
    with holdfast.sync.connect(timeout=30) as client, client.lock("a", ttl=600):
        time.sleep(0.1)  # The keeper takes over.
        readers.clear()
        until(lambda: [client.get("a") for _ in range(3)] and threading.get_ident() in readers)

readers, receive = set(), socket.socket.recv
socket.socket.recv = lambda *args: readers.add(threading.get_ident()) or receive(*args)
start(work).join()
"""
    await output_at(service.url, program)


async def test_finalizer_closes_a_shared_client_at_exit(service: Service) -> None:
    program = """
import threading, holdfast.sync

class App:
    def __del__(self):
        self.client.close()
        print("closed")

app = App()
app.client = holdfast.sync.connect(timeout=30)
threading.Thread(target=app.client.get, args=["a"]).start()
"""
    assert await output_at(service.url, program) == "closed"


@pytest.mark.parametrize("system", SYSTEMS[2:])
async def test_client_works_after_a_call_in_the_thread_pool_of_gevent(service: Service, system: str) -> None:
    skip_unless_available(system)
    program = f"""{system}
import gevent

client = holdfast.sync.connect(timeout=30)
gevent.get_hub().threadpool.apply(client.get, ["a"])
with client.lock("a") as lock:
    print(lock.owned())
"""
    assert await output_at(service.url, program) == "True"
