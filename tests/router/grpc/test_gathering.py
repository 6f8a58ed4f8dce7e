"""Tests that unary calls that arrive together start together, and that no call waits in vain."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack, closing
from typing import Any

import pytest

from holdfast.errors import BadMessage
from holdfast.v1 import locks_pb2 as pb
from holdfast_router.grpc import _gathering
from holdfast_router.grpc._gathering import ACCEPT_ITERATIONS, GATHERED_CALLS_MAX, Gatherer
from holdfast_router.operations.requests import Get
from holdfast_router.process import Router
from tests.router.grpc.calling import PATIENCE_S
from tests.router.routers import Node
from tests.support.polling import until

DATA, HEADERS, SETTINGS, PING = 0, 1, 4, 6
END_STREAM = ACK = 1
END_HEADERS = 4


@pytest.fixture(autouse=True)
def no_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the speed of the machine from ending a gathering."""
    monkeypatch.setattr(_gathering, "GATHER_S_MAX", 3600)
    monkeypatch.setattr(_gathering, "MESSAGE_WAIT_S", 3600)


def frame(kind: int, flags: int, stream: int, body: bytes = b"") -> bytes:
    return len(body).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + body


class BlockingClient:
    """An HTTP/2 client that can tell when grpcio's threads have received its calls, while the event loop is blocked."""

    def __init__(self, address: str, key: str) -> None:
        host, _, port = address.rpartition(":")
        with socket.create_connection((host, int(port)), PATIENCE_S) as connection:
            self._file = connection.makefile("rwb")
        self._file.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0))
        fields = {
            ":method": "POST",
            ":scheme": "http",
            ":path": "/holdfast.v1.LockService/Acquire",
            ":authority": "localhost",
            "content-type": "application/grpc",
            "te": "trailers",
            "authorization": f"Bearer {key}",
        }
        self._headers = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items())
        self._calls = 0

    def send_acquires(self, names: list[str]) -> None:
        """Start a call for each name, and return when the server has read them all."""
        for name in names:
            stream = 2 * self._calls + 1
            message = pb.AcquireRequest(name=name, ttl={"seconds": 600}).SerializeToString()
            self._file.write(frame(HEADERS, END_HEADERS, stream, self._headers.encode()))
            self._file.write(frame(DATA, END_STREAM, stream, len(message).to_bytes(5) + message))
            self._calls += 1
        self._file.write(frame(PING, 0, 0, bytes(8)))
        self._file.flush()
        self._skip_to(PING, ACK)

    def wait_for_responses(self) -> None:
        for _ in range(self._calls):
            self._skip_to(HEADERS, END_STREAM)

    def _skip_to(self, kind: int, flag: int) -> None:
        while True:
            head = self._file.read(9)
            self._file.read(int.from_bytes(head[:3]))
            if head[3] == kind and head[4] & flag:
                return

    def close(self) -> None:
        self._file.close()


@pytest.mark.parametrize("connections", [1, 64])
async def test_calls_that_arrive_together_share_log_entries(node: Node, router: Router, connections: int) -> None:
    """Count the router's requests to the two groups, because each becomes at most one entry.

    If this fails after an upgrade of grpcio, compare ``ACCEPT_ITERATIONS`` with the main loop of its server.
    """

    def count_requests() -> int:
        return sum(dispatch.requests_sent for dispatch in router._groups.of_locks.values())

    async def acquire_together(names: list[str]) -> None:
        assert router.grpc is not None
        with ExitStack() as stack:
            clients = [
                stack.enter_context(closing(BlockingClient(router.grpc.address, node.key))) for _ in range(connections)
            ]
            for index, client in enumerate(clients):
                client.send_acquires(names[index::connections])
            for client in clients:
                await asyncio.to_thread(client.wait_for_responses)

    await router.listen_grpc("127.0.0.1", 0, None)
    # A round also counts the registration with the groups, and a delay in grpcio's threads can split a gathering.
    for attempt in range(10):
        names, before = [f"together/{connections}/{attempt}/{number}" for number in range(64)], count_requests()
        await acquire_together(names)
        if count_requests() - before <= 6:  # The first call goes alone, and two gatherings go to both groups.
            break
    else:
        pytest.fail("the calls shared no entries in any round")
    states = await asyncio.gather(*(router.operations.get(node.caller(router), Get(name=name)) for name in names))
    assert all(state.held for state in states)


class Call:
    """A call whose message arrives when the test says so. Once it runs, it stays in flight until it is cancelled."""

    def __init__(self, gatherer: Gatherer) -> None:
        self.message: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self.is_running = False
        self.task = asyncio.create_task(self._serve(gatherer))

    async def _serve(self, gatherer: Gatherer) -> None:
        assert await gatherer.gather(self.message) == "message"
        self.is_running = True
        await asyncio.Event().wait()


async def iterate(count: int = 2 * ACCEPT_ITERATIONS) -> None:
    for _ in range(count):
        await asyncio.sleep(0)


@pytest.fixture
async def start() -> Any:
    """Yield a function that starts a call, and lets the event loop make one iteration."""
    gatherer, tasks = Gatherer(), []

    async def start_call(*, is_late: bool = False) -> Call:
        call = Call(gatherer)
        tasks.append(call.task)
        if not is_late:
            call.message.set_result("message")
        await iterate(1)
        return call

    yield start_call
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def test_lone_caller_never_waits(start: Any) -> None:
    for _ in range(3):
        call = await start()
        assert call.is_running
        call.task.cancel()
        await iterate(1)


async def test_calls_run_when_no_further_call_starts(start: Any) -> None:
    _, second, third = [await start() for _ in range(3)]
    assert not second.is_running
    await iterate()
    assert second.is_running
    assert third.is_running


async def test_endless_calls_run_when_the_gathering_is_full(start: Any) -> None:
    await start()
    calls = [await start() for _ in range(GATHERED_CALLS_MAX - 1)]
    assert not any(call.is_running for call in calls)
    calls.append(await start())
    beyond = await start()
    assert all(call.is_running for call in calls)
    assert not beyond.is_running


async def test_late_message_delays_others_only_until_the_time_limit(
    start: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_gathering, "MESSAGE_WAIT_S", 0.01)
    _, gathered, late = await start(), await start(), await start(is_late=True)
    await until(lambda: gathered.is_running)
    late.message.set_result("message")
    await until(lambda: late.is_running)


async def test_stream_of_slow_calls_does_not_prolong_a_gathering(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_gathering, "MESSAGE_WAIT_S", 0)
    _, gathered, late = await start(), await start(), await start(is_late=True)
    for _ in range(GATHERED_CALLS_MAX - 2):
        overtaken, late = late, await start(is_late=True)
        overtaken.message.set_result("message")
    assert gathered.is_running


async def test_endless_calls_run_after_the_time_limit(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_gathering, "GATHER_S_MAX", 0.01)
    _, gathered, late = await start(), await start(), await start(is_late=True)
    await asyncio.sleep(0.02)
    late.message.set_result("message")
    await start(is_late=True)
    await until(lambda: gathered.is_running)


@pytest.mark.parametrize("event", ["arrives", "is malformed", "is cancelled", "is overtaken"])
async def test_calls_stop_waiting_when_a_late_message_is_resolved(start: Any, event: str) -> None:
    _, gathered, late = await start(), await start(), await start(is_late=True)
    await iterate()
    assert not gathered.is_running
    if event == "arrives":
        late.message.set_result("message")
    elif event == "is malformed":
        late.message.set_exception(BadMessage("malformed"))
    elif event == "is cancelled":
        late.task.cancel()
    else:
        await start()
    await iterate()
    assert gathered.is_running


async def test_overtaken_call_runs_as_soon_as_its_message_arrives(start: Any) -> None:
    _, late, _ = await start(), await start(is_late=True), await start()
    await iterate()
    late.message.set_result("message")
    await iterate(1)
    assert late.is_running


async def test_cancelled_call_never_runs_and_does_not_hold_up_the_others(start: Any) -> None:
    _, gathered, cancelled = [await start() for _ in range(3)]
    cancelled.task.cancel()
    await iterate()
    assert gathered.is_running
    assert not cancelled.is_running
