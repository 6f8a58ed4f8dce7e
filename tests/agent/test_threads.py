"""Tests for ``holdfast.sync`` programs that hold their locks through the agent."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import holdfast.sync
from holdfast._util.clock import boottime_ms
from holdfast.cluster import LocalCluster
from holdfast.errors import (
    ClientClosed,
    InvalidArgument,
    LockLost,
    NotHeld,
    OutcomeUnknown,
    Unauthenticated,
    Unavailable,
)
from holdfast_common.protocol.agent import AgentMsg, Held, decode_granted
from holdfast_common.protocol.frames import Reason, encode
from holdfast_common.protocol.messages import Msg, Welcome
from holdfast_common.protocol.stream import Splitter, pack
from tests.support.polling import wait_until
from tests.system.integration.interruptions import INTERRUPTED
from tests.system.integration.running import holdfast as command

from .conftest import HOLDFAST, RunningAgent

pytestmark = pytest.mark.suite("test-integration")

LONG_S = 30.0
"""A time limit that is longer than any operation in these tests."""
LOST_S = 5.0
"""The time limit for a loss notification. It is much shorter than the leases in these tests."""


def url_of(agent: RunningAgent) -> str:
    return f"holdfast+unix://{agent.path}"


@pytest.fixture(scope="module")
def shared(service: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningAgent]:
    """An agent that is shared by the tests that do not stop or reconfigure it."""
    with RunningAgent(service, tmp_path_factory.mktemp("agent") / "agent.sock") as running:
        yield running


@pytest.fixture
def client(shared: RunningAgent) -> Iterator[holdfast.sync.Client]:
    with holdfast.sync.connect(url_of(shared), shared.key) as client:
        yield client


@pytest.fixture
def operator(service: LocalCluster) -> Iterator[holdfast.sync.Client]:
    with holdfast.sync.connect(service.url, service.api_key) as client:
        yield client


@pytest.mark.suite("test")
def test_lock_behaves_the_same_through_agent(client: holdfast.sync.Client, operator: holdfast.sync.Client) -> None:
    with client.lock("jobs/1", metadata="me") as lock:
        assert lock.held
        assert lock.owned()
        assert operator.check(lock.id)
        assert 20 < lock.remaining() <= 30
        assert operator.get("jobs/1").holders[0].metadata == b"me"
        assert operator.try_lock("jobs/1") is None
        assert client.try_lock("jobs/1") is None
        assert client.lock("jobs/1").acquire(timeout=0.1) is False
    assert not lock.held
    with pytest.raises(NotHeld):
        lock.release()
    with client.semaphore("pool/1", 3, 2), pytest.raises(holdfast.CapacityMismatch):
        client.semaphore("pool/1", 4).acquire()


def test_listener_that_gets_no_thread_does_not_block_background_work(shared, operator, monkeypatch):
    async def work():
        is_done.set()

    is_done, is_lost = threading.Event(), threading.Event()
    with holdfast.sync.connect(url_of(shared), shared.key) as client:
        lock = client.lock("jobs/no-thread", ttl=600).acquire()
        with monkeypatch.context() as patch:
            patch.setattr("holdfast._sync.agent_threads.start_thread", lambda name, work: None)
            lock.on_lost(lambda reason: is_lost.set())
        lock._grant.transport.enqueue(work)
        assert is_done.wait(20)
        operator.force_release("jobs/no-thread", now=True)
        assert is_lost.wait(20)


def test_unsupported_requests_go_to_router(client: holdfast.sync.Client, operator: holdfast.sync.Client) -> None:
    with client.session() as session, session.lock("jobs/2"):
        assert [info.name for info in client.list("jobs/2")] == ["jobs/2"]
        assert operator.get("jobs/2").holders[0].session == session.id
    assert not client.get("jobs/2").held
    assert client.status()


@pytest.mark.suite("test")
def test_cached_get_is_served_by_agent(agent: RunningAgent, operator: holdfast.sync.Client) -> None:
    with holdfast.sync.connect(url_of(agent), agent.key) as client:
        assert client.get("cached/1", cache=True) == operator.get("cached/1")
        with operator.lock("cached/1", metadata="me") as lock:
            (holder,) = client.get("cached/1", cache=True).holders
            assert (holder.token, holder.metadata) == (lock.token, b"me")
        done = command("agent", "status", "--listen", str(agent.path), "--json", environment=agent.environment)
        assert json.loads(done.stdout)["tunnels"] == 0


def test_get_falls_back_to_router_if_agent_does_not_support_it(
    client: holdfast.sync.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    unknown = max(AgentMsg) + 1
    monkeypatch.setattr(
        "holdfast._transport.agent.blocking.pack",
        lambda kind, *rest: pack(unknown if kind == AgentMsg.GET else kind, *rest),
    )
    assert not client.get("cached/2", cache=True).held
    with client.lock("cached/2"):
        assert client.get("cached/2", cache=True).held


def test_lost_lock_is_reported_and_no_longer_held(client: holdfast.sync.Client, operator: holdfast.sync.Client) -> None:
    silent, told = client.lock("jobs/3"), client.lock("jobs/4")
    silent.acquire()
    operator.force_release("jobs/3", now=True)
    wait_until(lambda: not silent.held, "the loss to be seen by who looks")
    with pytest.raises(LockLost, match="forced"):
        silent.release()

    reasons: list[Reason] = []
    told.on_lost(reasons.append)
    with pytest.raises(LockLost), told:
        lost = told.lost
        with operator.steal("jobs/4", now=True):
            assert lost.wait(LOST_S)
    wait_until(lambda: reasons == [Reason.STOLEN], "the callback")


def test_lock_can_be_renewed_by_id(client: holdfast.sync.Client, operator: holdfast.sync.Client) -> None:
    for _ in range(3):  # The agent keeps a lock that is reused, and grants it by itself.
        with client.lock("jobs/renewed"):
            pass
    for renewer in (client, operator):
        with client.lock("jobs/renewed") as lock:
            assert renewer.renew(lock.id, ttl=600) > 500
            assert operator.get("jobs/renewed").holders[0].remaining > 500
            assert lock.held
    assert operator.try_lock("jobs/renewed")


def test_lock_can_be_released_by_id(client: holdfast.sync.Client, operator: holdfast.sync.Client) -> None:
    with client.lock("jobs/5") as lock:
        client.release(lock.id)
        assert not operator.get("jobs/5").held


def test_forcibly_released_lock_is_free_once_its_holder_releases_it_by_id(client, operator):
    lock = client.lock("jobs/broken").acquire()
    lock_id = lock.id
    operator.force_release("jobs/broken")
    assert lock.lost.wait(LOST_S)
    client.release(lock_id)
    assert not operator.get("jobs/broken").held
    with pytest.raises(NotHeld):
        client.release(lock_id)


def test_release_by_stale_id_does_not_affect_new_holder(client, operator):
    lock = client.lock("jobs/stolen").acquire()
    lock_id = lock.id
    with operator.steal("jobs/stolen", now=True):
        assert lock.lost.wait(LOST_S)
        with pytest.raises(NotHeld):
            client.release(lock_id)


@pytest.mark.long
def test_lock_delay_stays_in_effect_after_the_agent_closes_its_idle_connection(service, operator, tmp_path):
    program = tmp_path / "impatient"
    program.write_text(
        "#!/usr/bin/env python\nimport holdfast_agent.server, holdfast.cli\n"
        "holdfast_agent.server.KEY_IDLE_S = 0.05\nraise SystemExit(holdfast.cli.main())"
    )
    program.chmod(0o700)
    dies = "import os, holdfast.sync\nwith holdfast.sync.connect().lock('jobs/delayed', lock_delay=30): os._exit(0)"
    with RunningAgent(service, tmp_path / "agent.sock", program=str(program)) as agent:
        environment = {**agent.environment, "HOLDFAST_URL": url_of(agent)}
        subprocess.run([sys.executable, "-c", dies], env=environment, timeout=LONG_S, check=True)
        assert not operator.lock("jobs/delayed").acquire(timeout=1)


def test_acquire_has_an_unknown_outcome_if_the_agent_is_killed_after_queuing_it(agent, service, operator):
    with (
        holdfast.sync.connect(f"{url_of(agent)},{service.url}", service.api_key) as client,
        operator.lock("jobs/left"),
        ThreadPoolExecutor(1) as pool,
    ):
        waiting = pool.submit(client.lock("jobs/left", wait=4).acquire)
        wait_until(lambda: operator.get("jobs/left").waiters == 1, "the thread to wait")
        agent.stop(signal.SIGKILL)
        assert not waiting.exception(LONG_S).definite


@pytest.mark.long
def test_locks_released_by_others_are_free_at_once(
    client: holdfast.sync.Client, operator: holdfast.sync.Client
) -> None:
    """This holds for any number of locks, even if the holder never checks them."""
    locks = [client.lock(f"jobs/24/{number}").acquire() for number in range(100)]
    for lock in locks:
        operator.release(lock.id)
    wait_until(lambda: not any(info.held for info in operator.list("jobs/24/")), "all to be free", LOST_S)
    assert all(lock.acquire(timeout=LOST_S) for lock in locks)
    for lock in locks:
        lock.release()


def test_a_lock_released_by_others_may_be_acquired_again(
    client: holdfast.sync.Client, operator: holdfast.sync.Client
) -> None:
    lock = client.lock("jobs/25").acquire()
    operator.release(lock.id)
    assert lock.acquire(timeout=LOST_S)
    lock.release()


def test_lease_outlives_ttl_while_in_use(client: holdfast.sync.Client) -> None:
    with client.lock("jobs/6", ttl=4) as lock:
        until_ms = boottime_ms() + 6000
        while boottime_ms() < until_ms:
            assert lock.held
            time.sleep(0.01)
        token = lock.token
        lock.extend(50)
        assert lock.remaining() > 40
        assert lock.token == token


def test_locks_are_kept_when_the_agent_is_killed_and_started_again(
    agent: RunningAgent, operator: holdfast.sync.Client
) -> None:
    client = holdfast.sync.connect(url_of(agent), agent.key)
    lock = client.lock("jobs/7")
    lock.acquire()
    token = lock.token
    agent.stop(signal.SIGKILL)
    assert lock.held  # It is valid until the deadline that the agent reported.
    agent.start()
    assert lock.held
    lock.renew()
    assert operator.check("jobs/7", token)
    lock.release()
    with client.lock("jobs/8"):
        pass
    client.close()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_lock_is_released_through_next_agent(agent: RunningAgent, operator: holdfast.sync.Client, number: int) -> None:
    with holdfast.sync.connect(url_of(agent), agent.key) as client:
        lock = client.lock(f"jobs/15/{number}")
        lock.acquire()
        agent.stop(number)
        agent.start()
        lock.release()
        # A killed agent could not hand the lock over to the next one.
        assert all(number == signal.SIGKILL and holder.leaving for holder in operator.get(f"jobs/15/{number}").holders)


def test_release_is_retried_until_paused_agent_resumes(agent: RunningAgent, operator: holdfast.sync.Client) -> None:
    with holdfast.sync.connect(url_of(agent), agent.key, timeout=3.0) as client:
        lock = client.lock("jobs/16")
        lock.acquire()
        agent.process.send_signal(signal.SIGSTOP)
        with pytest.raises(OutcomeUnknown):
            lock.renew()
        with pytest.raises(Unavailable):
            lock.release()
        agent.process.send_signal(signal.SIGCONT)
        wait_until(lambda: not operator.get("jobs/16").held, "the release")


def test_waiter_keeps_its_place_while_agent_is_paused(
    agent: RunningAgent, operator: holdfast.sync.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    order = []

    def take(taker):
        with taker.lock("jobs/26", ttl=LONG_S):
            order.append(taker)

    with holdfast.sync.connect(url_of(agent), agent.key) as client:
        with operator.lock("jobs/26"):
            assert client.try_lock("jobs/26") is None  # Connect first, because a handshake has no extra patience.
            monkeypatch.setattr("holdfast._transport.agent.blocking.SILENCE_S", 0.1)
            thread = threading.Thread(target=lambda: take(client))
            thread.start()
            wait_until(lambda: operator.get("jobs/26").waiters == 1, "the thread to wait")
            agent.process.send_signal(signal.SIGSTOP)
            behind = threading.Thread(target=lambda: take(operator))
            behind.start()
            wait_until(lambda: operator.get("jobs/26").waiters == 2, "the second thread to wait")
            thread.join(1)  # far longer than the wait for a pong
            agent.process.send_signal(signal.SIGCONT)
            monkeypatch.undo()
        thread.join(LONG_S)
        behind.join(LONG_S)
        assert order == [client, operator]


def test_grant_read_after_its_deadline_is_not_relied_on(
    agent: RunningAgent, operator: holdfast.sync.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_late(body: bytes) -> Held:
        agent.process.send_signal(signal.SIGSTOP)
        with operator.lock("late/1", wait=LONG_S):
            return decode_granted(body)

    monkeypatch.setattr("holdfast.core.agent.hold.decode_granted", read_late)
    with holdfast.sync.connect(url_of(agent), agent.key) as client:
        lock = client.lock("late/1", ttl=0.3)
        try:
            with pytest.raises(LockLost):
                lock.acquire()
        finally:
            monkeypatch.undo()
            agent.process.send_signal(signal.SIGCONT)


def test_try_lock_fails_when_agent_keeps_closing_connection(tmp_path: Path) -> None:
    def answer(stream: socket.socket) -> None:
        data = stream.recv(4096)
        if not data:
            stream.close()
        for kind, _, request, _ in Splitter().feed(data):
            if kind == Msg.HELLO:
                stream.sendall(pack(Msg.WELCOME, 0, request, encode(Welcome(1, "", 1, identity="a1"))))
            elif kind == AgentMsg.LISTEN:
                stream.sendall(pack(AgentMsg.DONE, 0, request, b""))
            else:
                stream.close()

    def serve() -> None:
        with contextlib.suppress(OSError):
            while True:
                stream, _ = listening.accept()
                with contextlib.suppress(OSError):
                    while stream.fileno() != -1:
                        answer(stream)

    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(tmp_path / "agent.sock"))
        listening.listen()
        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        client = holdfast.sync.connect(f"holdfast+unix://{tmp_path}/agent.sock", "hf_x", timeout=3)
        with pytest.raises(Unavailable):
            client.lock("jobs/27").acquire(timeout=0)
        client.close()
        listening.shutdown(socket.SHUT_RDWR)
        thread.join(LOST_S)


def test_client_uses_the_routers_while_there_is_no_agent(agent: RunningAgent, service: LocalCluster) -> None:
    with holdfast.sync.connect(f"{url_of(agent)},{service.url}", service.api_key) as client:
        before = client.lock("jobs/9")
        before.acquire()
        agent.stop(signal.SIGKILL)
        with client.lock("jobs/10") as lock:
            assert lock.held
            assert before.held


@pytest.mark.parametrize("in_block", [False, True])
def test_waiter_falls_back_to_router_when_agent_exits(
    agent: RunningAgent, service: LocalCluster, operator: holdfast.sync.Client, in_block: bool
) -> None:
    name, had = f"jobs/28/{in_block}", []

    def work() -> None:
        lock = client.lock(name, ttl=4, wait=LONG_S)
        if in_block:
            with lock:
                had.append(operator.check(name, lock.token))
        else:
            had.append(lock.acquire(timeout=LONG_S) and operator.check(name, lock.token))
            lock.release()

    with holdfast.sync.connect(f"{url_of(agent)},{service.url}", service.api_key) as client:
        with operator.lock(name):
            thread = threading.Thread(target=work)
            thread.start()
            wait_until(lambda: operator.get(name).waiters == 1, "the thread to wait")
            agent.stop(signal.SIGKILL)
            wait_until(lambda: operator.get(name).waiters == 2, "the thread to wait through a router")
            wait_until(lambda: operator.get(name).waiters == 1, "what the agent awaited to end")
        thread.join(LOST_S)
        assert had == [True]


def test_locks_acquired_through_a_router_stay_there_when_the_agent_returns(
    agent: RunningAgent, service: LocalCluster, operator: holdfast.sync.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast._sync.agent_process.RETURN_MS", 100.0)
    agent.stop()
    with holdfast.sync.connect(f"{url_of(agent)},{service.url}", service.api_key) as client:
        held, shared = client.lock("jobs/20"), client.lock("jobs/21")
        found: list[bool] = []

        def work() -> None:
            with shared:
                found.append(operator.check("jobs/21", shared.token))

        def agent_is_used() -> bool:
            with client.lock("jobs/22"):
                arguments = ("agent", "status", "--listen", str(agent.path), "--json")
                return bool(json.loads(command(*arguments, environment=agent.environment).stdout)["processes"])

        held.acquire()  # from a router
        with operator.lock("jobs/21"):
            thread = threading.Thread(target=work)
            thread.start()
            wait_until(lambda: operator.get("jobs/21").waiters == 1, "the thread to wait")
            agent.start()
            wait_until(agent_is_used, "the client to use the agent")
            held.release()
            assert not shared.acquire(timeout=0.1)
        thread.join(LOST_S)
        assert found == [True]


def test_forked_child_holds_no_locks_of_parent(client: holdfast.sync.Client) -> None:
    with client.lock("jobs/11") as lock:
        child = os.fork()
        if not child:
            try:
                right = not lock.held and client.try_lock("jobs/11") is None and client.try_lock("jobs/12") is not None
            except BaseException:  # noqa: BLE001 - the child must end here
                right = False
            os._exit(0 if right else 1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert lock.owned()
    with client.lock("jobs/12", wait=LOST_S):  # the child has ended
        pass


def test_child_forked_by_c_code_does_not_read_parents_connection(
    shared: RunningAgent, service: LocalCluster, operator: holdfast.sync.Client
) -> None:
    with holdfast.sync.connect(f"{url_of(shared)},{service.url}", service.api_key) as client:
        lock = client.lock("jobs/23")
        lock.acquire()
        operator.force_release("jobs/23", now=True)
        with operator.lock("jobs/23"):
            child = ctypes.PyDLL(None).fork()
            if not child:
                try:
                    _ = client.connected
                finally:
                    os._exit(0)
            os.waitpid(child, 0)
            wait_until(lambda: not lock.held, "the loss to be seen", LOST_S)


def output_of(agent: RunningAgent, program: str) -> str:
    environment = {**agent.environment, "HOLDFAST_URL": url_of(agent)}
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr[-2000:]
    return done.stdout.strip()


@pytest.mark.long
def test_a_call_interrupted_at_any_moment_leaves_nothing_held(shared: RunningAgent) -> None:
    assert output_of(shared, INTERRUPTED.replace("WHERE", "pass")) == "[]"


@pytest.mark.long
def test_a_signal_handler_may_use_locks_in_the_middle_of_a_call(shared: RunningAgent) -> None:
    program = """
import random, signal
random.seed(0)
import holdfast.sync

handled = 0
with holdfast.sync.connect() as client:
    def handler(number, frame):
        global handled
        with client.lock("state"):
            handled += 1
        signal.setitimer(signal.ITIMER_REAL, random.uniform(0.0001, 0.003))

    signal.signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, 0.001)
    while handled < 100:
        with client.lock("other"):
            pass
    signal.setitimer(signal.ITIMER_REAL, 0)
print("done")
"""
    assert output_of(shared, program) == "done"


@pytest.mark.long
@pytest.mark.parametrize("error", ["TimeoutError", "holdfast.Unavailable"])
def test_exception_from_signal_handler_ends_wait(shared: RunningAgent, error: str) -> None:
    """This also holds if the exception looks like a connection error or an agent error."""
    program = f"""
import signal
import holdfast.sync

def limit(number, frame):
    raise {error}("too long")

signal.signal(signal.SIGALRM, limit)
with holdfast.sync.connect() as client, holdfast.sync.connect() as other:
    held = other.lock("jobs/14").acquire()
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    try:
        client.lock("jobs/14", wait=20).acquire()
    except {error} as error:
        print(error)
    held.release()
    print(client.lock("jobs/14").acquire(timeout=10))
"""
    assert output_of(shared, program) == "too long\nTrue"


def test_closing_client_ends_waits_in_other_threads(shared: RunningAgent, operator: holdfast.sync.Client) -> None:
    client = holdfast.sync.connect(url_of(shared), shared.key)
    errors: list[Exception] = []

    def wait() -> None:
        try:
            client.lock("jobs/17").acquire()
        except ClientClosed as error:
            errors.append(error)

    with operator.lock("jobs/17"):
        thread = threading.Thread(target=wait)
        thread.start()
        wait_until(lambda: operator.get("jobs/17").waiters == 1, "the thread to wait")
        client.close()
        thread.join(LOST_S)
        assert errors
        wait_until(lambda: not operator.get("jobs/17").waiters, "the service to hear of it", LOST_S)


@pytest.mark.suite("test")
def test_reused_lock_is_granted_by_agent(agent: RunningAgent, operator: holdfast.sync.Client) -> None:
    with holdfast.sync.connect(url_of(agent), agent.key) as client:
        tokens = []
        for _ in range(10):
            with client.lock("jobs/31", metadata="me") as lock:
                tokens.append(lock.token)
        assert tokens == sorted(set(tokens))
        shown = command("agent", "status", "--listen", str(agent.path), "--json", environment=agent.environment)
        (key,) = json.loads(shown.stdout)["keys"]
        assert (key["granted"], key["granted_here"], key["idle"]) == (10, 8, 1)
        with operator.lock("jobs/31", wait=0) as lock:
            assert lock.token > tokens[-1]
        with client.lock("jobs/31", metadata="me") as lock:
            assert operator.get("jobs/31").holders[0].metadata == b"me"
            assert operator.check(lock.id)
            assert operator.try_lock("jobs/31") is None


def test_silent_program_keeps_lock_until_max_hold(client: holdfast.sync.Client, operator: holdfast.sync.Client) -> None:
    lock = client.lock("jobs/32", ttl=3, max_hold=4)
    lock.acquire()
    with operator.lock("jobs/32", wait=LONG_S):
        assert not lock.held
    with pytest.raises(InvalidArgument, match="max_hold"):
        client.lock("jobs/32", max_hold=0)


@pytest.mark.long
def test_max_duration_frees_an_unchecked_lock_across_a_reload(
    service: LocalCluster, tmp_path: Path, operator: holdfast.sync.Client
) -> None:
    with (
        RunningAgent(service, tmp_path / "agent.sock", program=HOLDFAST) as agent,
        holdfast.sync.connect(url_of(agent), agent.key, timeout=LONG_S) as client,
    ):
        lock = client.lock("jobs/hung", ttl=60, max_duration=2).acquire()
        agent.reload()
        with operator.lock("jobs/hung", wait=LONG_S), pytest.raises(LockLost, match="max_duration"):
            lock.release()


@pytest.mark.long
def test_agent_stops_renewing_for_a_stopped_process_after_max_duration(
    shared: RunningAgent, operator: holdfast.sync.Client
) -> None:
    program = (
        "import holdfast.sync, signal, sys\n"
        "with holdfast.sync.connect(*sys.argv[1:], timeout=30).lock('jobs/stopped', ttl=2, max_duration=1):\n"
        "    signal.raise_signal(signal.SIGSTOP)"
    )
    with subprocess.Popen([sys.executable, "-c", program, url_of(shared), shared.key]) as process:
        try:
            assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
            operator.lock("jobs/stopped", wait=LONG_S).acquire().release()
        finally:
            process.kill()


def test_connections_of_threads_that_have_ended_are_closed(
    agent: RunningAgent, operator: holdfast.sync.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connections() -> int:
        arguments = ("agent", "status", "--listen", str(agent.path), "--json")
        return int(json.loads(command(*arguments, environment=agent.environment).stdout)["connections"])

    def work() -> None:
        with client.lock("jobs/29"):
            pass

    with holdfast.sync.connect(url_of(agent), agent.key) as client:
        threads = [threading.Thread(target=work) for _ in range(5)]
        with operator.lock("jobs/29"):
            for thread in threads:
                thread.start()
            wait_until(lambda: operator.get("jobs/29").waiters == 5, "all to wait")
            assert connections() >= 5
        for thread in threads:
            thread.join(LOST_S)
        held = client.lock("jobs/30").acquire()
        monkeypatch.setattr("holdfast.core.agent.pool.IDLE_MS", 0.0)
        held.renew()
        assert connections() == 1
        assert held.held


def test_client_closes_immediately_when_agent_is_gone(agent: RunningAgent) -> None:
    client = holdfast.sync.connect(url_of(agent), agent.key, timeout=LONG_S)
    for name in ("jobs/18", "jobs/19"):
        client.lock(name).acquire()
    agent.stop(signal.SIGKILL)
    began = time.monotonic()
    client.close()
    assert time.monotonic() - began < LOST_S


def test_connection_errors_name_their_cause(shared: RunningAgent, tmp_path: Path) -> None:
    began = time.monotonic()
    with pytest.raises(Unavailable, match=r"cannot connect to the agent at .+nowhere"):
        holdfast.sync.connect(f"holdfast+unix://{tmp_path}/nowhere.sock", shared.key, timeout=0.2)
    assert time.monotonic() - began < LOST_S
    with pytest.raises(Unauthenticated):
        holdfast.sync.connect(url_of(shared), shared.key[:-1] + ("a" if shared.key[-1] != "a" else "b"))
    for url in ("holdfast+unix://agent.sock", "holdfast+unix://", f"holdfast+unix:///{'a' * 200}"):
        with pytest.raises(InvalidArgument, match="path"):
            holdfast.sync.connect(url, shared.key)


def test_wrong_api_key_is_sent_only_once(agent: RunningAgent, caplog: pytest.LogCaptureFixture) -> None:
    """Listening for lost locks must not use up the user's allowance of failed logins."""
    before = threading.enumerate()
    wrong = agent.key[:-1] + ("a" if agent.key[-1] != "a" else "b")
    with holdfast.sync.connect(url_of(agent), wrong, lazy=True) as client:
        client.on_connection(print)
        wait_until(lambda: "refuse" in caplog.text or "nothing is heard" in caplog.text, "the refusal to be told")
        wait_until(lambda: set(threading.enumerate()) <= set(before), "the threads to end", LOST_S)


async def test_asyncio_client_accepts_agent_url(shared: RunningAgent) -> None:
    async with holdfast.connect(url_of(shared), shared.key) as client, client.lock("jobs/13") as lock:
        assert lock.held


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_loss_is_reported_without_a_call_when_the_agent_is_killed_or_stopped(agent, operator, number):
    name, called = f"silent/{number}", threading.Event()
    with holdfast.sync.connect(url_of(agent), agent.key, timeout=3) as client:
        lock = client.lock(name, ttl=3).acquire()
        lost = lock.lost
        lock.on_lost(lambda reason: called.set())
        agent.process.send_signal(number)
        try:
            assert lost.wait(3 + LOST_S)
            assert called.wait(LOST_S)
        finally:
            agent.stop(signal.SIGKILL)


def test_close_in_another_thread_ends_the_block_with_lock_lost(shared):
    client = holdfast.sync.connect(url_of(shared), shared.key)
    with pytest.raises(LockLost, match="closed"), client.lock("closed/1") as lock, ThreadPoolExecutor(1) as pool:
        lost = lock.lost
        pool.submit(client.close).result(LONG_S)
        assert lost.wait(LOST_S)


@pytest.mark.long
@pytest.mark.parametrize("call", ["work()", "multiprocessing.get_context('fork').Process(target=work).start()"])
def test_release_by_id_frees_an_unrenewed_lock_after_its_program_exited(shared, operator, call):
    program = f"""
import multiprocessing, holdfast.sync

def work():
    global client
    client = holdfast.sync.connect()
    print(client.lock("handed", ttl=3600, renew=False).acquire().id)

{call}
"""
    operator.release(output_of(shared, program))
    assert not operator.get("handed").held


LISTENS_BEFORE_FORK = """
import os, threading, holdfast.sync
client = holdfast.sync.connect()
lock, called = client.lock(f"forked/{os.getpid()}", ttl=300), threading.Event()
lock.on_lost(lambda reason: called.set())
lost = lock.lost
if not os.fork():
    lock.acquire()
    client.force_release(lock.name)
    print(called.wait(10), lost.is_set(), flush=True)
    os._exit(0)
os.wait()
"""


@pytest.mark.long
@pytest.mark.parametrize("has_agent", [False, True])
def test_loss_in_a_child_is_reported_to_listeners_from_before_the_fork(shared, service, has_agent):
    environment = {**shared.environment, "HOLDFAST_URL": url_of(shared) if has_agent else service.url}
    done = subprocess.run(
        [sys.executable, "-c", LISTENS_BEFORE_FORK], env=environment, capture_output=True, text=True, check=True
    )
    assert done.stdout == "True True\n"


RELEASED_BEFORE_THE_EXIT = """
import asyncio, gc, holdfast, holdfast.sync
async def acquire():
    client = await holdfast.connect()
    return (await client.lock("handed on", ttl=300, renew=False).acquire()).id
lock_id = asyncio.run(acquire())  # The client hears nothing more until the program exits.
gc.collect()
holdfast.sync.connect().release(lock_id)
"""


@pytest.mark.long
def test_exit_frees_an_unrenewed_lock_whose_holder_did_not_notice_a_release_by_id(shared, operator):
    subprocess.run([sys.executable, "-c", RELEASED_BEFORE_THE_EXIT], env=shared.environment, check=True)
    with operator.lock("handed on", wait=LOST_S):
        pass


EXITS_WITH_LISTENERS = """
import asyncio, atexit, os
atexit.register(lambda: print([(signal.value.name, lock.held) for lock, signal in locks]))  # runs after the SDK's
import holdfast
async def acquire(renew):
    lock = await (await holdfast.connect()).lock(f"exits/{renew}", renew=renew).acquire()
    lock.on_lost(lambda reason: os._exit(1))
    return lock, lock.lost
locks = [asyncio.run(acquire(renew)) for renew in (True, False)]
"""


@pytest.mark.long
def test_process_exit_counts_as_a_normal_release_and_not_as_a_lost_lock(shared):
    done = subprocess.run(
        [sys.executable, "-c", EXITS_WITH_LISTENERS], env=shared.environment, capture_output=True, text=True, check=True
    )
    assert done.stdout == "[('RELEASED', False), ('RELEASED', False)]\n", done.stderr
