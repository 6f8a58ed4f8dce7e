"""Tests that calls leave grpcio's queue at once and take their owners' turns, and that the server stops cleanly."""

from __future__ import annotations

import asyncio
import json
import socket
import threading
import tomllib
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any

import grpc
import pytest
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest

from holdfast.v1 import locks_pb2 as pb
from holdfast_common.protocol.errors import Throttled
from holdfast_common.servers.proxies import TrustedProxies
from holdfast_common.servers.settings import SettingError
from holdfast_router import turns as turns_module
from holdfast_router.grpc import server
from holdfast_router.grpc.exchange import CALL_BYTES
from holdfast_router.grpc.queue_server import ACCEPTED_PER_ITERATION, SUPPORTED_SERIES
from holdfast_router.operations.requests import Get, LockState
from holdfast_router.process import Router
from holdfast_router.turns import BYTES_PER_COST, REQUEST_COST, Lane, Owner, Turns
from tests.router.grpc.calling import PATIENCE_S, Api, refused
from tests.router.grpc.stub_server import BUSY, StubServer
from tests.router.routers import Node
from tests.support.polling import until
from tests.support.sources import ROOT
from tests.support.tenants import OPERATOR_KEY, TENANT_KEY, key_of, key_text, meta_of, tenant_of

DATA, HEADERS, RST_STREAM, SETTINGS, PING = 0, 1, 3, 4, 6
END_STREAM = ACK = 1
END_HEADERS = 4
INITIAL_WINDOW = (4).to_bytes(2)
QUIET_KEY = key_text("quiet")


def frame(kind: int, flags: int, stream: int, body: bytes = b"") -> bytes:
    return len(body).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + body


class BlockingClient:
    """An HTTP/2 client that can tell when grpcio's threads have received its calls, while the event loop is blocked."""

    def __init__(self, address: str, key: str, rpc: str = "Acquire", settings: bytes = b"", notes: str = "") -> None:
        host, _, port = address.rpartition(":")
        with socket.create_connection((host, int(port)), PATIENCE_S) as connection:
            self._file = connection.makefile("rwb")
        self._file.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, settings))
        fields = {
            ":method": "POST",
            ":scheme": "http",
            ":path": f"/holdfast.v1.LockService/{rpc}",
            ":authority": "localhost",
            "content-type": "application/grpc",
            "te": "trailers",
            "authorization": f"Bearer {key}",
        } | {f"note-{index}": note for index, note in enumerate(notes)}
        self._headers = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items())
        self._calls = 0
        self.settings: list[bytes] = []
        """The settings that the server has sent."""

    def send_acquires(self, names: list[str]) -> None:
        self.send(*(pb.AcquireRequest(name=name, ttl={"seconds": 600}) for name in names))

    def send(self, *messages: Any) -> None:
        """Start a call for each message, and return when the server has read them all."""
        for message in messages:
            stream, data = 2 * self._calls + 1, message.SerializeToString()
            self._file.write(frame(HEADERS, END_HEADERS, stream, self._headers.encode("latin-1")))
            self._file.write(frame(DATA, END_STREAM, stream, len(data).to_bytes(5) + data))
            self._calls += 1
        self.ping()

    def ping(self) -> None:
        self._file.write(frame(PING, 0, 0, bytes(8)))
        self._file.flush()
        self.skip_to(PING, ACK)

    def wait_for_responses(self) -> None:
        for _ in range(self._calls):
            self.skip_to(HEADERS, END_STREAM)

    def skip_to(self, kind: int, flags: int = 0) -> bytes:
        """Return the body of the next frame of this kind that has all the flags."""
        while head := self._file.read(9):
            body = self._file.read(int.from_bytes(head[:3]))
            if head[3] == SETTINGS:
                self.settings += [body[at : at + 6] for at in range(0, len(body), 6)]
            if head[3] == kind and head[4] & flags == flags:
                return body
        raise ConnectionError("the server has closed the connection")

    def close(self) -> None:
        self._file.close()


@pytest.mark.parametrize("connections", [1, 64])
async def test_calls_that_arrive_together_share_log_entries(node: Node, router: Router, connections: int) -> None:
    """Count the router's requests to the two groups, because each becomes at most one entry."""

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
    # A round also counts the registration with the groups, and a delay in grpcio's threads can split the calls.
    for attempt in range(10):
        names, before = [f"together/{connections}/{attempt}/{number}" for number in range(64)], count_requests()
        await acquire_together(names)
        if count_requests() - before <= 6:
            break
    else:
        pytest.fail("the calls shared no entries in any round")
    states = await asyncio.gather(*(router.operations.get(node.caller(router), Get(name=name)) for name in names))
    assert all(state.held for state in states)


@pytest.fixture
async def start() -> AsyncIterator[Callable[[], Any]]:
    """Yield a function that starts a stub server with two tenants. Tests call it after they have patched limits."""
    fronts = []

    async def start_server() -> StubServer:
        fronts.append(front := StubServer())
        tenants = [tenant_of(number, key_of(key)) for number, key in enumerate((OPERATOR_KEY, TENANT_KEY, QUIET_KEY))]
        front.hears(meta_of(*tenants, version=2))
        await front.front.listen("127.0.0.1", 0, None)
        return front

    yield start_server
    for front in fronts:
        await front.front.close()


@pytest.fixture
def dial(start: Any) -> Iterator[Callable[..., BlockingClient]]:
    """Yield a function that connects a client, which is closed before the server."""
    with ExitStack() as stack:
        yield lambda front, *arguments: stack.enter_context(closing(BlockingClient(front.front.address, *arguments)))


def names(count: int) -> list[str]:
    return [str(number) for number in range(count)]


async def test_burst_loses_no_call_and_is_overtaken_by_another_tenant(start: Any, dial: Any) -> None:
    """With its defaults, grpcio would cancel some calls beyond 1,000 and all beyond 3,000."""
    front = await start()
    for _ in range(4):
        dial(front, TENANT_KEY).send_acquires(names(900))
    dial(front, QUIET_KEY).send_acquires(["quiet"])
    await until(lambda: len(front.failing.callers) == 3601)
    assert [caller.tenant for caller in front.failing.callers].index(2) < 1800


async def test_calls_beyond_the_memory_for_waiting_are_rejected_for_their_tenant_only(
    start: Any, dial: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(turns_module, "WAITING_BYTES_MAX", 40 * CALL_BYTES)
    monkeypatch.setattr(turns_module, "OVERDRAFT_BYTES", 0)
    front, rejected = await start(), list[int]()
    monkeypatch.setattr(front.failing, "count_overloaded", rejected.append)
    dial(front, TENANT_KEY).send_acquires(names(200))
    dial(front, QUIET_KEY).send_acquires(names(10))
    await until(lambda: len(front.failing.callers) + len(rejected) == 210)
    assert set(rejected) == {1}


RELEASE = pb.ReleaseRequest(grant={"lock_id": "hf1_a"})


@pytest.mark.parametrize(
    ("rpc", "message"), [("Release", RELEASE), ("Batch", pb.BatchRequest(operations=[{"release": RELEASE}]))]
)
async def test_release_overtakes_the_waiting_calls_of_its_own_tenant(
    start: Any, dial: Any, monkeypatch: pytest.MonkeyPatch, rpc: str, message: Any
) -> None:
    front, started_before = await start(), list[int]()

    async def release(*_: object) -> None:
        started_before.append(len(front.failing.callers))
        raise Throttled("slower", 7, "rate", 100)

    monkeypatch.setattr(front.failing, rpc.lower(), release, raising=False)
    dial(front, TENANT_KEY).send_acquires(names(900))
    dial(front, TENANT_KEY, rpc).send(message)
    await until(lambda: started_before)
    assert started_before[0] < 600


async def test_started_calls_do_not_hold_up_the_responses_to_their_tenant(
    start: Any, dial: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    front, lanes, defer = await start(), set[Lane](), Turns.defer

    def record(turns: Turns, owner: Owner, cost: int, begin: Any, lane: Lane, size: int) -> None:
        lanes.add(lane)
        defer(turns, owner, cost, begin, lane, size)

    monkeypatch.setattr(Turns, "defer", record)
    monkeypatch.setattr(Turns, "try_spend", lambda *_: False)  # The tenant's turn is always used up.
    client = dial(front, TENANT_KEY)
    client.send(*[pb.AcquireRequest(name="x" * BYTES_PER_COST)] * 200)
    await until(lambda: len(front.failing.callers) == 200)
    assert lanes == {Lane.NEW, Lane.STARTED}


async def test_metadata_that_is_not_utf8_is_not_logged(start: Any, dial: Any, caplog: pytest.LogCaptureFixture) -> None:
    client = dial(await start(), "wrong", "Acquire", b"", "\xff")
    client.send_acquires(["a"])
    await asyncio.to_thread(client.wait_for_responses)
    assert not [record for record in caplog.records if record.name.startswith("grpc")]


async def test_fewer_calls_leave_the_queue_at_once_if_they_have_much_metadata(start: Any, dial: Any) -> None:
    front = await start()
    client = dial(front, TENANT_KEY, "Acquire", b"", "a" * 300)
    client.send_acquires(names(600))
    await until(lambda: len(front.failing.callers) == 600)
    assert 0 < front.front._server._requested_calls < ACCEPTED_PER_ITERATION // 4


async def test_call_whose_key_is_revoked_while_it_waits_does_not_run(start: Any, dial: Any) -> None:
    front = await start()
    client = dial(front, TENANT_KEY)
    client.send_acquires(names(500))
    while not front.failing.callers:
        await asyncio.sleep(0)
    front.hears(meta_of(tenant_of(0, key_of(OPERATOR_KEY)), tenant_of(1, version=2), version=3))
    started = len(front.failing.callers)
    await asyncio.to_thread(client.wait_for_responses)
    assert len(front.failing.callers) == started < 500


@pytest.fixture
def costs(monkeypatch: pytest.MonkeyPatch) -> Counter[Owner]:
    """Return the cost of the work that each owner has asked to start."""
    costs: Counter[Owner] = Counter()
    try_spend = Turns.try_spend

    def record(turns: Turns, owner: Owner, cost: int) -> bool:
        costs[owner] += cost
        return try_spend(turns, owner, cost)

    monkeypatch.setattr(Turns, "try_spend", record)
    return costs


async def test_large_message_and_each_streamed_response_are_charged_to_the_tenant(
    start: Any, costs: Counter[Owner]
) -> None:
    async with grpc.aio.insecure_channel((await start()).front.address) as channel:
        await refused(Api(channel, TENANT_KEY).locks("Get", pb.GetRequest(name="x" * 500_000)))
        watch = Api(channel, QUIET_KEY).locks("Watch", pb.WatchRequest(name=BUSY))
        for _ in range(10):
            await watch.read()
        watch.cancel()
    assert costs.keys() == {1, 2}
    assert costs[1] > 500_000 // BYTES_PER_COST
    assert costs[2] > 10 * REQUEST_COST


async def test_work_without_a_valid_key_is_charged_to_the_address(start: Any, costs: Counter[Owner]) -> None:
    channel: Any
    async with grpc.aio.insecure_channel((await start()).front.address) as channel:
        await refused(Api(channel, "wrong").acquire("a"))
        await refused(channel.unary_unary("/no.such/Method")(b""))
        assert costs == {"127.0.0.1": 2 * REQUEST_COST}
        call = channel.stream_stream("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo")(timeout=PATIENCE_S)
        await call.write(ServerReflectionRequest(list_services="").SerializeToString())
        await call.read()
        call.cancel()
    assert costs == {"127.0.0.1": 5 * REQUEST_COST}, "the stream, its message and its response"


async def test_window_of_an_unread_call_stays_small(start: Any, dial: Any) -> None:
    client = dial(await start(), TENANT_KEY)
    client.send_acquires(names(100))
    client.ping()
    windows = {int.from_bytes(each[2:]) for each in client.settings if each.startswith(INITIAL_WINDOW)}
    assert windows == {server.UNREAD_BYTES_MAX}


async def test_call_whose_response_is_never_read_is_cancelled(
    start: Any, dial: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "UNREAD_S", 0.05)
    front = await start()
    client = dial(front, TENANT_KEY, "Get", INITIAL_WINDOW + bytes(4))
    client.send(pb.GetRequest(name="a"))
    await asyncio.to_thread(client.skip_to, RST_STREAM)
    assert not front.front._server.calls


async def test_client_may_ping_at_the_documented_interval(
    start: Any, dial: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """grpcio ignores an option with a wrong name, and would then close the connection at the fourth ping."""
    (option,) = (name for name, value in server._OPTIONS if "ping_interval" in name and value == 5000)
    monkeypatch.setattr(server, "_OPTIONS", tuple((dict(server._OPTIONS) | {option: 1}).items()))
    client = dial(await start(), TENANT_KEY)
    client.send_acquires(["a"])
    for _ in range(8):
        await asyncio.sleep(0.02)
        client.ping()


async def test_built_in_retries_wait_for_the_delay_of_a_throttled_call(start: Any) -> None:
    """The policy's own delay is longer than the call's deadline."""
    policy = {"maxAttempts": 3, "initialBackoff": "600s", "maxBackoff": "600s", "backoffMultiplier": 1}
    method = {"name": [{}], "retryPolicy": policy | {"retryableStatusCodes": ["RESOURCE_EXHAUSTED"]}}
    options = [("grpc.service_config", json.dumps({"methodConfig": [method]}))]
    front = await start()
    front.failing.error = Throttled("slower", 7, "rate", 100)
    async with grpc.aio.insecure_channel(front.front.address, options) as channel:
        call = Api(channel, TENANT_KEY).locks("Acquire", pb.AcquireRequest(name="a"))
        assert (await call.trailing_metadata())["grpc-retry-pushback-ms"] == "7"
    assert len(front.failing.callers) == 3


async def test_closing_finishes_quick_calls_cancels_the_rest_and_ends_the_thread(
    start: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_threads() -> int:
        return sum(thread.name == "grpc queue" for thread in threading.enumerate())

    before, front = count_threads(), await start()
    get, has_started, may_finish = front.failing.get, asyncio.Event(), asyncio.Event()

    async def get_later(*arguments: Any) -> LockState:
        has_started.set()
        await may_finish.wait()
        state: LockState = await get(*arguments)
        return state

    async with grpc.aio.insecure_channel(front.front.address) as channel:
        api = Api(channel, TENANT_KEY)
        watch = api.locks("Watch", pb.WatchRequest(name="a"))
        await watch.read()
        monkeypatch.setattr(front.failing, "get", get_later)
        quick = api.locks("Get", pb.GetRequest(name="a"))
        await has_started.wait()
        asyncio.get_running_loop().call_soon(may_finish.set)
        await front.front.close()
        assert (await quick).lock.name == "a"
        assert await watch.code() == grpc.StatusCode.UNAVAILABLE
    assert (front.failing.watched, count_threads()) == (0, before)


async def test_port_in_use_is_reported(start: Any) -> None:
    host, _, port = (await start()).front.address.rpartition(":")
    second = StubServer().front
    with pytest.raises(OSError, match="Failed to bind"):
        await second.listen(host, int(port), None)
    await second.close()


async def test_wrong_key_behind_a_trusted_proxy_is_charged_to_the_forwarded_address(costs: Counter[Owner]) -> None:
    stub: Any = StubServer()
    proxies = TrustedProxies("127.0.0.1")
    front = server.GrpcServer(stub.failing, stub.directory, lambda: True, proxies=proxies)
    await front.listen("127.0.0.1", 0, None)
    channel: Any
    async with grpc.aio.insecure_channel(front.address) as channel:
        call = channel.unary_unary("/holdfast.v1.LockService/Get")(b"", metadata=[("x-forwarded-for", "192.0.2.7")])
        await call.code()
    await front.close()
    assert costs.keys() == {"192.0.2.7"}


@pytest.mark.parametrize("version", ["1.84.5", "1.87.0", "2.85.1"])
async def test_untested_grpcio_is_refused(version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc, "__version__", version)
    with pytest.raises(SettingError, match=f"grpcio must be version 1.85 or 1.86, got {version}"):
        StubServer()


def test_server_extra_allows_exactly_the_supported_grpcio() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    major, minor = SUPPORTED_SERIES[-1].split(".")
    assert f"grpcio>={SUPPORTED_SERIES[0]}.1,<{major}.{int(minor) + 1}" in extras["server"]
