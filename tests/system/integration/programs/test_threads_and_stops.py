"""Locks used from threads, from forked children, and from processes that are paused until their lease expires."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import holdfast
import holdfast.sync
from holdfast.cluster import LocalCluster
from holdfast.errors import AlreadyHeld, ClientClosed, LockLost, LockTimeout


@pytest.fixture
def client(service: LocalCluster) -> Iterator[holdfast.sync.Client]:
    with holdfast.sync.connect(service.url, service.api_key) as client:
        yield client


def test_threads_take_turns(client: holdfast.sync.Client) -> None:
    inside, most, tokens = 0, 0, []

    def work() -> None:
        nonlocal inside, most
        for _ in range(20):
            with client.lock("turns", ttl=10) as lock:
                inside += 1
                most = max(most, inside)
                tokens.append(lock.token)
                inside -= 1

    threads = [threading.Thread(target=work) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert most == 1
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 160


def test_sync_client_supports_operations_of_async_client(client: holdfast.sync.Client) -> None:
    with client.session(ttl=10) as session, session.lock("s/1"), session.semaphore("s/2", 3, 2):
        assert {info.name for info in client.list("s/")} == {"s/1", "s/2"}
        assert [info.id for info in client.sessions()][:1] == [session.id]
        assert client.try_lock("s/1") is None
        assert client.get("s/1").holders[0].session == session.id
        tried = client.try_lock("s/3", session=session, ttl=10)
        assert tried is not None
        assert client.get("s/3").holders[0].session == session.id
        tried.release()
    lock = client.try_lock("plain")
    assert lock is not None
    assert client.check("plain", lock.token)
    stolen = client.steal("plain", now=True, reason="test")
    assert lock.lost.wait(15)
    with pytest.raises(LockLost):
        assert lock.token
    client.release(stolen.id)
    assert not client.get("plain").holders


def test_sync_context_managers_exit_like_async_ones(client: holdfast.sync.Client) -> None:
    tried = client.try_lock("block")
    assert tried is not None
    with tried, pytest.raises(AlreadyHeld), tried:
        pass
    with client.steal("block"):
        assert client.get("block").held
    with client.lock("block") as lock:
        lock.release()
    with pytest.raises(ZeroDivisionError), client.lock("block", ttl=2.5, renew=False) as lock:
        assert lock.lost.wait(15)
        raise ZeroDivisionError
    with pytest.raises(LockLost), client.lock("block", ttl=2.5, renew=False) as lock:
        assert lock.lost.wait(15)


def test_lock_supports_methods_of_other_lock_libraries(client: holdfast.sync.Client) -> None:
    lock = client.lock("other/locks", ttl=30, renew=False)
    assert lock.acquire(blocking=False) is True
    with pytest.raises(AlreadyHeld):
        lock.acquire()
    assert lock.locked()
    assert lock.owned()
    lock.extend(600)
    assert lock.remaining() > 500
    another = client.lock("other/locks")
    assert another.acquire(timeout=0.05) is False
    lock.release()

    @another
    def work(number: int) -> int:
        assert another.held
        return number + 1

    assert work(1) == 2
    assert not another.locked()


def test_reacquired_lock_does_not_report_earlier_loss(client: holdfast.sync.Client) -> None:
    def reacquire(number: int) -> None:
        lock = client.lock(f"again/{number}", ttl=3, renew=False)
        time.sleep(0.1 * number)  # Each expiry is a separate race with the client's timer.
        lock.acquire()
        while lock.held:
            time.sleep(0.0005)
        lock.acquire()
        assert not lock.lost.is_set()
        lock.release()

    with ThreadPoolExecutor(5) as pool:
        list(pool.map(reacquire, range(5)))


def test_callback_can_use_client_while_renewals_continue(client: holdfast.sync.Client) -> None:
    done, ended = threading.Event(), threading.Event()

    def callback(reason: holdfast.Reason) -> None:
        # Belief ended a little before the lease does: the name can be had again, if not at this very moment.
        with client.lock("callback", wait=15):
            done.set()
            assert ended.wait(15)

    lock, other = client.lock("callback", ttl=2.5, renew=False), client.lock("renewed", ttl=4)
    lock.on_lost(callback)
    lock.acquire()
    with other:
        assert done.wait(15)
        time.sleep(4.5)  # longer than the TTL of the other lease
        assert other.held
        ended.set()


@pytest.mark.parametrize("attempt", range(10))
def test_calls_racing_with_close_raise_client_closed(service: LocalCluster, attempt: int) -> None:
    client = holdfast.sync.connect(service.url, service.api_key)
    ended: list[type[BaseException]] = []

    def work() -> None:
        try:
            while True:
                client.get("race")
        except holdfast.HoldfastError as error:
            ended.append(type(error))

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    time.sleep(0.001 * attempt)
    client.close()
    for thread in threads:
        thread.join(5)
    assert ended == [ClientClosed] * 4


def test_servers_survive_sighup_and_raise_open_file_limit(service: LocalCluster, client: holdfast.sync.Client) -> None:
    for server in (service.router, *service.nodes.values()):
        server.signal(signal.SIGHUP)
        soft, hard = resource.prlimit(server.pid, resource.RLIMIT_NOFILE)
        assert soft == hard
    with client.lock("after hup") as lock:
        assert lock.held
    assert all(server.running() for server in (service.router, *service.nodes.values()))


def test_forked_child_reconnects_and_inherits_no_locks(client: holdfast.sync.Client) -> None:
    own, session = client.lock("forked/child"), client.session()
    with client.lock("forked", ttl=10, wait=0.2) as lock, own, session.lock("forked/session"):
        token = own.token
        child = os.fork()
        if child == 0:
            code = 1
            try:
                assert not lock.held
                assert not own.held
                with pytest.raises(LockTimeout):
                    lock.acquire()
                with client.lock("forked/new"), session.lock("forked/new session"):
                    assert client.get("forked/session").holders[0].session != session.id
                code = 0
            finally:
                os._exit(code)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert lock.held
        assert client.check("forked", lock.token)
        assert client.check("forked/child", token)
    assert not client.get("forked/new").held


HOLDER = """
import asyncio, holdfast

async def main():
    async with holdfast.connect() as client:
        lock = client.lock("stopped", ttl=5.0)
        try:
            async with lock:
                token = lock.token
                print("holds", token, flush=True)
                while True:
                    await asyncio.sleep(0.01)
                    if lock.remaining() == 0:
                        break
                print("woke", lock.held, flush=True)
                try:
                    lock.token
                except holdfast.LockLost:
                    print("token raises", flush=True)
                await asyncio.sleep(60)
        except holdfast.LockLost as lost:
            print("lost", lost.reason.name, await client.check("stopped", token), flush=True)

asyncio.run(main())
"""


def test_holder_that_was_paused_past_its_lease_sees_the_loss_when_it_resumes(
    service: LocalCluster, client: holdfast.sync.Client
) -> None:
    holder = subprocess.Popen(
        [sys.executable, "-c", HOLDER],
        env={**os.environ, **service.environment},
        stdout=subprocess.PIPE,
        text=True,
    )
    assert holder.stdout is not None
    token = int(holder.stdout.readline().split()[1])
    began = time.monotonic()
    holder.send_signal(signal.SIGSTOP)
    with client.lock("stopped", ttl=10, wait=20) as lock:
        assert lock.token > token
        assert time.monotonic() - began > 2.5, "a lease that runs is not cut short"
        holder.send_signal(signal.SIGCONT)
        rest = holder.communicate(timeout=20)[0].split("\n")
    assert rest[-2] == "lost EXPIRED False"
    assert rest[:-2] in ([], ["woke False", "token raises"])
    assert holder.returncode == 0
