"""Tests for the gRPC layer: authentication, errors, health, reflection, limits and malformed messages."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from holdfast import errors
from holdfast.cluster import LocalCluster
from holdfast.errors import LockTimeout
from holdfast.v1 import admin_pb2 as apb
from holdfast.v1 import locks_pb2 as pb
from holdfast.v1 import recipes_pb2 as rpb
from holdfast.v1 import sessions_pb2 as spb
from holdfast.v1.types_pb2 import Grant, GrantRef
from holdfast_common.protocol.errors import Throttled
from holdfast_router.grpc import calls
from holdfast_router.grpc.calls import FIRST_MESSAGE_S, address_of
from holdfast_router.grpc.server import GRPC_METADATA_BYTES_MAX, GRPC_REQUEST_BYTES_MAX, STREAMS_PER_CONNECTION_MAX
from holdfast_router.operations import PROBLEMS
from tests.router.grpc.calling import Api, Refusal, refused
from tests.router.grpc.stub_server import BUSY, StubServer
from tests.support.tenants import OPERATOR_KEY, TENANT_KEY, key_of, meta_of, tenant_of

SERVICES = (
    "holdfast.v1.LockService",
    "holdfast.v1.SessionService",
    "holdfast.v1.RecipeService",
    "holdfast.v1.AdminService",
)
RPCS = [
    (service, method.name, method.client_streaming, method.server_streaming)
    for file in (pb, spb, rpb, apb)
    for service, descriptor in file.DESCRIPTOR.services_by_name.items()
    for method in descriptor.methods
]


def identity(data: bytes) -> bytes:
    return data


async def raw(channel: Any, path: str, data: bytes, metadata: Any, *, streams: bool = False) -> grpc.StatusCode:
    """Send raw bytes as the request of a method, and return the status code."""
    try:
        if streams:
            call = channel.stream_stream(path, identity, identity)(metadata=metadata, timeout=3)
            await call.write(data)  # Do not half-close: grpcio raises if that happens after the response.
        else:
            call = channel.unary_stream(path, identity, identity)(data, metadata=metadata, timeout=3)
        async for _ in call:
            pass
    except grpc.aio.AioRpcError as error:
        return error.code()
    return grpc.StatusCode.OK


# Authentication.


@pytest.mark.parametrize(
    "metadata",
    [
        (),
        (("authorization", ""),),
        (("authorization", "Bearer"),),
        (("authorization", "Bearer hf_nobody_nothing"),),
        (("authorization", "Basic aGY6eA=="),),
    ],
)
async def test_every_rpc_requires_a_valid_api_key(near: Any, metadata: Any) -> None:
    """Use the stub server, because a real router would block the address after this many invalid keys."""
    for service, rpc, client_streaming, _ in RPCS:
        path = f"/holdfast.v1.{service}/{rpc}"
        status = await raw(near, path, b"", metadata, streams=client_streaming)
        assert status == grpc.StatusCode.UNAUTHENTICATED, rpc


async def test_unauthenticated_stream_without_messages_is_rejected(channel: Any) -> None:
    call = channel.stream_stream("/holdfast.v1.SessionService/Attach", identity, identity)(timeout=FIRST_MESSAGE_S + 5)
    assert await call.code() == grpc.StatusCode.UNAUTHENTICATED


async def test_call_with_two_api_keys_is_rejected(api: Api, channel: Any) -> None:
    status = await raw(channel, "/holdfast.v1.LockService/Get", b"\n\x01a", api.metadata * 2)
    assert status == grpc.StatusCode.UNAUTHENTICATED


async def test_operator_key_cannot_acquire_locks(service: LocalCluster, channel: Any) -> None:
    answer = await refused(Api(channel, service.operator_key).acquire("a"))
    assert (answer.status, answer.reason) == (grpc.StatusCode.PERMISSION_DENIED, "FORBIDDEN")


# Errors, produced by stub operations.


@pytest.fixture
async def front() -> AsyncIterator[StubServer]:
    front = StubServer()
    await front.front.listen("127.0.0.1", 0, None)
    yield front
    await front.front.close()


@pytest.fixture
async def near(front: StubServer) -> AsyncIterator[Any]:
    async with grpc.aio.insecure_channel(front.front.address) as channel:
        yield channel


async def test_every_error_maps_to_its_status_and_reason(front: StubServer, near: Any) -> None:
    api = Api(near, TENANT_KEY)
    for kind, problem in PROBLEMS.items():
        error = kind.__new__(kind)
        Exception.__init__(error, "so it is")
        vars(error).update(retry_after_ms=0, quota="", limit=0, which="", running=False, newest=0)
        front.failing.error = error
        answer = await refused(api.acquire("a"))
        assert answer.status == grpc.StatusCode[problem.grpc]
        assert answer.reason == problem.slug.upper().replace("-", "_")
        assert answer.message == "so it is"
        assert answer.details["ErrorInfo"].domain == "holdfast"
        assert answer.details["ErrorInfo"].metadata["definite"] == ("true" if kind.definite else "false")


async def test_errors_of_one_kind_keep_their_own_message_and_details(front: StubServer, near: Any) -> None:
    api = Api(near, TENANT_KEY)
    for name, running, definite in ("a", True, True), ("b", True, True), ("b", False, True), ("b", False, False):
        error = front.failing.error = errors.NotDue(name, running)
        error.definite = definite
        answer = await refused(api.acquire(name))
        assert answer.message == str(error)
        expected = {"running": str(running).lower(), "definite": str(definite).lower()}
        assert dict(answer.details["ErrorInfo"].metadata) == expected


def test_docs_list_every_reason_under_its_status() -> None:
    page = (Path(__file__).parents[3] / "docs" / "reference" / "grpc.md").read_text()
    rows = dict(re.findall(r"^\| `([A-Z_]+)` \| (.*) \|$", page, re.MULTILINE))
    for problem in PROBLEMS.values():
        if problem.slug != "idempotency-key-reused":  # Only HTTP has this error.
            assert f"`{problem.slug.upper().replace('-', '_')}`" in rows[problem.grpc]


async def test_quota_errors_carry_retry_delay_and_quota_name(front: StubServer, near: Any) -> None:
    api = Api(near, TENANT_KEY)
    front.failing.error = Throttled("slower", 1250, "rate", 100)
    throttled = await refused(api.acquire("a"))
    assert throttled.status == grpc.StatusCode.RESOURCE_EXHAUSTED
    assert throttled.details["RetryInfo"].retry_delay == Duration(seconds=1, nanos=250_000_000)
    (violation,) = throttled.details["QuotaFailure"].violations
    assert (violation.subject, violation.description) == ("quota:rate", "limit 100")
    front.failing.error = errors.QuotaExceeded("locks held", 7)
    exceeded = await refused(api.acquire("a"))
    assert exceeded.details["QuotaFailure"].violations[0].subject == "quota:locks held"
    assert "RetryInfo" not in exceeded.details


async def test_unexpected_exception_becomes_internal_without_leaking_its_message(
    front: StubServer, near: Any, caplog: pytest.LogCaptureFixture
) -> None:
    front.failing.error = ZeroDivisionError("a secret of ours")
    answer = await refused(Api(near, TENANT_KEY).acquire("a"))
    assert (answer.status, "secret" in answer.message) == (grpc.StatusCode.INTERNAL, False)
    assert caplog.records[-1].__dict__["tenant_id"] == 1


async def test_revoking_key_ends_stream_with_slow_reader(front: StubServer, near: Any) -> None:
    watch = Api(near, TENANT_KEY).locks("Watch", pb.WatchRequest(name=BUSY))
    await watch.read()
    before = 0
    while before != front.failing.shown:  # Wait until the connection's buffers are full.
        before = front.failing.shown
        await asyncio.sleep(0.1)
    front.hears(meta_of(tenant_of(0, key_of(OPERATOR_KEY)), tenant_of(1, version=2), version=2))

    async def read_on() -> None:
        while await watch.read():
            pass

    async with asyncio.timeout(10):
        assert (await refused(read_on())).status == grpc.StatusCode.UNAUTHENTICATED
    assert front.failing.shown < before + 3


async def test_revoking_key_ends_stream_that_is_never_read(
    front: StubServer, near: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(calls, "UNREAD_S", 0.1)
    watch = Api(near, TENANT_KEY).locks("Watch", pb.WatchRequest(name=BUSY))
    await watch.read()
    before = 0
    while before != front.failing.shown:
        before = front.failing.shown
        await asyncio.sleep(0.1)
    assert front.failing.watched == 1
    front.hears(meta_of(tenant_of(0, key_of(OPERATOR_KEY)), tenant_of(1, version=2), version=2))
    async with asyncio.timeout(10):
        while front.failing.watched:
            await asyncio.sleep(0.01)
    watch.cancel()


async def test_revoking_key_ends_its_calls_immediately(front: StubServer, near: Any) -> None:
    api = Api(near, TENANT_KEY)
    waiting = asyncio.ensure_future(api.acquire("a"))
    stealing = asyncio.ensure_future(api.acquire("a", steal=True))
    releasing = asyncio.ensure_future(api.release(Grant(lock_id="hf1_a")))
    watch = api.locks("Watch", pb.WatchRequest(name="a"))
    await watch.read()
    async with asyncio.timeout(10):
        while len(front.failing.callers) < 3:
            await asyncio.sleep(0)
    operator, tenant = tenant_of(0, key_of(OPERATOR_KEY)), tenant_of(1, version=2)
    front.hears(meta_of(operator, tenant, version=2))
    for call, definite in (waiting, "true"), (watch.read(), "true"), (stealing, "false"), (releasing, "false"):
        async with asyncio.timeout(10):
            answer = await refused(call)
        assert answer.status == grpc.StatusCode.UNAUTHENTICATED
        assert answer.details["ErrorInfo"].metadata["definite"] == definite


async def test_caller_address_is_taken_from_grpc_peer(front: StubServer, near: Any) -> None:
    front.failing.error = errors.Unavailable("later")
    await refused(Api(near, TENANT_KEY).acquire("a"))
    assert front.failing.callers[0].address == "127.0.0.1"
    assert address_of("ipv6:%5B::1%5D:5000") == "::1"
    assert address_of("unix:/run/holdfast") == "/run/holdfast"


# Health and reflection.


async def health(channel: Any, service: str = "") -> int:
    check = channel.unary_unary(
        "/grpc.health.v1.Health/Check", HealthCheckRequest.SerializeToString, HealthCheckResponse.FromString
    )
    answer: HealthCheckResponse = await check(HealthCheckRequest(service=service))
    return int(answer.status)


async def test_error_code_and_request_id_are_returned_as_plain_metadata(front: StubServer, near: Any) -> None:
    metadata = (*Api(near, TENANT_KEY).metadata, ("x-request-id", "7f3a"))
    front.failing.error = LockTimeout("a", 1.0)
    ask = near.unary_unary(
        "/holdfast.v1.LockService/Acquire", pb.AcquireRequest.SerializeToString, pb.AcquireResponse.FromString
    )
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await ask(pb.AcquireRequest(name="a"), metadata=metadata, timeout=10)
    told = dict(caught.value.trailing_metadata())
    assert (told["holdfast-code"], told["x-request-id"]) == ("lock-timeout", "7f3a")


async def test_every_response_has_a_request_id(api: Api, channel: Any) -> None:
    made = [
        channel.unary_stream(f"/holdfast.v1.LockService/{rpc}")(body, metadata=metadata, timeout=20)
        for rpc, body, metadata in (
            ("Get", b"\n\x01a", api.metadata),
            ("Watch", b"\xff", api.metadata),
            ("Get", b"", ()),
        )
    ]
    assert [answer async for answer in made[0]]
    assert len({(await call.trailing_metadata())["x-request-id"] for call in made}) == len(made)


async def test_health_service_needs_no_key_and_reports_readiness(front: StubServer, near: Any) -> None:
    serving, not_serving = HealthCheckResponse.SERVING, HealthCheckResponse.NOT_SERVING
    for service in ("", *SERVICES):
        assert await health(near, service) == serving
    assert (await refused(health(near, "no.such.Service"))).status == grpc.StatusCode.NOT_FOUND
    watch = near.unary_stream(
        "/grpc.health.v1.Health/Watch", HealthCheckRequest.SerializeToString, HealthCheckResponse.FromString
    )(HealthCheckRequest(), timeout=10)
    assert (await watch.read()).status == serving
    front.is_ready = False
    assert (await watch.read()).status == not_serving
    assert await health(near) == not_serving


@pytest.mark.parametrize("version", ["v1", "v1alpha"])
async def test_reflection_lists_the_services_and_shows_their_files(channel: Any, version: str) -> None:
    call = channel.stream_stream(
        f"/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo",
        ServerReflectionRequest.SerializeToString,
        ServerReflectionResponse.FromString,
    )(timeout=10)
    await call.write(ServerReflectionRequest(list_services=""))
    listed = {service.name for service in (await call.read()).list_services_response.service}
    assert listed >= {*SERVICES, "grpc.health.v1.Health", f"grpc.reflection.{version}.ServerReflection"}
    rpcs: set[tuple[str, str]] = set()
    for service in SERVICES:
        await call.write(ServerReflectionRequest(file_containing_symbol=service))
        for data in (await call.read()).file_descriptor_response.file_descriptor_proto:
            file = FileDescriptorProto.FromString(data)
            rpcs |= {(found.name, method.name) for found in file.service for method in found.method}
    assert rpcs == {(service, rpc) for service, rpc, _, _ in RPCS}
    await call.done_writing()


# Limits.


async def test_message_size_limit_rejects_only_oversized_messages(api: Api) -> None:
    long = await refused(api.locks("Get", pb.GetRequest(name="x" * GRPC_REQUEST_BYTES_MAX)))
    assert long.status == grpc.StatusCode.RESOURCE_EXHAUSTED
    read = await refused(api.locks("Get", pb.GetRequest(name="x" * (GRPC_REQUEST_BYTES_MAX - 100))))
    assert read.status == grpc.StatusCode.INVALID_ARGUMENT


async def test_oversized_metadata_is_rejected(api: Api, channel: Any) -> None:
    much = (*api.metadata, ("x-much", "x" * GRPC_METADATA_BYTES_MAX))
    status = await raw(channel, "/holdfast.v1.LockService/Get", b"\n\x01a", much)
    assert status == grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_compressed_request_is_rejected(service: LocalCluster) -> None:
    async with grpc.aio.insecure_channel(service.grpc_address, compression=grpc.Compression.Gzip) as channel:
        answer = await refused(Api(channel, service.api_key).locks("Get", pb.GetRequest(name="x" * 500)))
    assert answer.status == grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.long
async def test_concurrent_calls_per_connection_are_limited(front: StubServer, near: Any) -> None:
    """Calls above the limit wait on the client side until others have ended."""
    api = Api(near, TENANT_KEY)
    calls = [asyncio.ensure_future(api.acquire("a")) for _ in range(STREAMS_PER_CONNECTION_MAX + 20)]
    while len(front.failing.callers) < STREAMS_PER_CONNECTION_MAX:
        await asyncio.sleep(0.01)
    await health_is_not_answered(near)
    assert len(front.failing.callers) == STREAMS_PER_CONNECTION_MAX
    for call in calls:
        call.cancel()
    await asyncio.gather(*calls, return_exceptions=True)


async def health_is_not_answered(channel: Any) -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(health(channel), 0.2)


# Malformed messages.


@pytest.mark.parametrize(("owner", "rpc", "client_streaming", "server_streaming"), RPCS)
async def test_malformed_message_gets_invalid_argument(
    api: Api, channel: Any, owner: str, rpc: str, client_streaming: bool, server_streaming: bool
) -> None:
    for data in (b"\xff", b"\x0a\xff", b"\x00" * 9, bytes(range(256))):
        status = await raw(channel, f"/holdfast.v1.{owner}/{rpc}", data, api.metadata, streams=client_streaming)
        assert status == grpc.StatusCode.INVALID_ARGUMENT, data


async def test_health_and_reflection_reject_malformed_messages(channel: Any) -> None:
    for path, streams in (
        ("/grpc.health.v1.Health/Check", False),
        ("/grpc.health.v1.Health/Watch", False),
        ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", True),
    ):
        assert await raw(channel, path, b"\x0a\xff", (), streams=streams) == grpc.StatusCode.INVALID_ARGUMENT
    assert await raw(channel, "/holdfast.v1.LockService/Nothing", b"", ()) == grpc.StatusCode.UNIMPLEMENTED


EXPECTED = {
    grpc.StatusCode.OK,
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.ABORTED,
    grpc.StatusCode.NOT_FOUND,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.ALREADY_EXISTS,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
    grpc.StatusCode.DEADLINE_EXCEEDED,  # For a watch, or a wait that is longer than the call's deadline.
}

TEXTS = st.one_of(st.text(max_size=20), st.sampled_from(["", "a", "\x00", "{", "hf1_x", "hfs1_x", "x" * 600]))
DURATIONS = st.one_of(
    st.none(),
    st.builds(Duration, seconds=st.integers(-(2**63), 2**63 - 1), nanos=st.integers(-(2**31), 2**31 - 1)),
    st.builds(Duration, seconds=st.integers(0, 3)),
)
MOMENTS = st.one_of(
    st.none(),
    st.builds(Timestamp, seconds=st.integers(-(2**63), 2**63 - 1), nanos=st.integers(-(2**31), 2**31 - 1)),
)
NUMBERS = st.one_of(st.integers(0, 3), st.integers(0, 2**32 - 1))
TOKENS = st.one_of(st.integers(0, 3), st.integers(0, 2**64 - 1))
GRANTS = st.one_of(st.none(), st.builds(GrantRef, lock_id=TEXTS, name=TEXTS, token=TOKENS))
ACQUIRES = st.builds(
    pb.AcquireRequest, name=TEXTS, ttl=DURATIONS, wait=DURATIONS, mode=st.integers(0, 9), permits=NUMBERS,
    capacity=NUMBERS, metadata=TEXTS, lock_delay=DURATIONS, session=TEXTS, steal=st.booleans(), reason=TEXTS,
    now=st.booleans(), request_id=TEXTS,
)  # fmt: skip
TENANTS = st.sampled_from(["", "default", "operator", "none", "A b", "\x00"])
QUOTAS = st.one_of(
    st.none(), st.builds(apb.Quotas, rate=TOKENS, held=TOKENS, ttl=DURATIONS), st.builds(apb.Quotas, burst=NUMBERS)
)
ADMIN_MESSAGES = st.one_of(
    st.tuples(st.just("CreateTenant"), st.builds(
        apb.CreateTenantRequest, id=TEXTS, display_name=TEXTS, plan=TEXTS, weight=NUMBERS, quotas=QUOTAS,
        request_id=TEXTS)),
    st.tuples(st.just("UpdateTenant"), st.builds(
        apb.UpdateTenantRequest, tenant=TENANTS, plan=TEXTS, weight=NUMBERS, quotas=QUOTAS, version=TOKENS)),
    st.tuples(st.just("ListTenants"), st.builds(apb.ListTenantsRequest, page_size=NUMBERS, page_token=TEXTS)),
    st.tuples(st.just("GetTenant"), st.builds(apb.GetTenantRequest, tenant=TENANTS)),
    st.tuples(st.just("CreateKey"), st.builds(
        apb.CreateKeyRequest, tenant=TENANTS, name=TEXTS, role=st.integers(0, 9), prefix=TEXTS, request_id=TEXTS)),
    st.tuples(st.just("RotateKey"),
              st.builds(apb.RotateKeyRequest, key=TEXTS, overlap=st.just({}), request_id=TEXTS)),
    st.tuples(st.just("RevokeKey"), st.builds(apb.RevokeKeyRequest, key=TEXTS)),
    st.tuples(st.just("ListTenantLocks"), st.builds(
        apb.ListTenantLocksRequest, tenant=TENANTS, prefix=TEXTS, page_size=NUMBERS, page_token=TEXTS)),
    st.tuples(st.just("GetTenantLock"), st.builds(apb.GetTenantLockRequest, tenant=TENANTS, name=TEXTS)),
    st.tuples(st.just("BreakTenantLock"), st.builds(
        apb.BreakTenantLockRequest, tenant=TENANTS, name=TEXTS, token=TOKENS, reason=TEXTS, now=st.booleans())),
    st.tuples(st.just("ListTenantSessions"), st.builds(
        apb.ListTenantSessionsRequest, tenant=TENANTS, page_size=NUMBERS, page_token=TEXTS)),
    st.tuples(st.just("EndTenantSession"), st.builds(
        apb.EndTenantSessionRequest, tenant=TENANTS, session_id=st.sampled_from(["", "0" * 32, "x" * 32]))),
    st.tuples(st.just("ListAuditRecords"), st.builds(
        apb.ListAuditRecordsRequest, page_size=NUMBERS,
        page_token=st.one_of(TEXTS, st.integers(-1, 10**21).map(str)), tenant=TENANTS, action=TEXTS, target=TEXTS,
        key=TEXTS, since=MOMENTS, until=MOMENTS)),
)  # fmt: skip
MESSAGES = st.one_of(
    st.tuples(st.just("Acquire"), ACQUIRES),
    st.tuples(st.just("Release"), st.builds(pb.ReleaseRequest, grant=GRANTS)),
    st.tuples(st.just("Renew"), st.builds(pb.RenewRequest, grant=GRANTS, ttl=DURATIONS)),
    st.tuples(st.just("Check"), st.builds(pb.CheckRequest, grant=GRANTS)),
    st.tuples(st.just("Get"), st.builds(pb.GetRequest, name=TEXTS)),
    st.tuples(st.just("List"), st.builds(pb.ListRequest, prefix=TEXTS, page_size=NUMBERS, page_token=TEXTS)),
    st.tuples(st.just("ForceRelease"), st.builds(pb.ForceReleaseRequest, name=TEXTS, token=TOKENS, reason=TEXTS)),
    st.tuples(st.just("Batch"), st.builds(pb.BatchRequest, operations=st.lists(
        st.one_of(st.builds(pb.BatchOperation, acquire=ACQUIRES), st.just(pb.BatchOperation())), max_size=3))),
    st.tuples(st.just("Create"), st.builds(spb.CreateRequest, ttl=DURATIONS, metadata=TEXTS)),
    st.tuples(st.just("KeepAlive"), st.builds(spb.KeepAliveRequest, session=TEXTS)),
    st.tuples(st.just("End"), st.builds(spb.EndRequest, session=TEXTS)),
    st.tuples(st.just("ListSessions"), st.builds(spb.ListSessionsRequest, page_size=NUMBERS, page_token=TEXTS)),
)  # fmt: skip


@pytest.mark.parametrize("messages", [MESSAGES, ADMIN_MESSAGES], ids=["locks and sessions", "administration"])
@pytest.mark.long
def test_arbitrary_messages_get_only_documented_statuses(
    service: LocalCluster, messages: st.SearchStrategy[Any]
) -> None:
    """No field value or byte string may cause UNKNOWN or INTERNAL. Administration calls use the operator key, which has
    no rate limit."""
    services = {rpc: name for name, rpc, _, _ in RPCS}
    key = service.operator_key if messages is ADMIN_MESSAGES else service.api_key

    async def run(said: list[tuple[str, Any]], data: bytes) -> None:
        async with grpc.aio.insecure_channel(service.grpc_address) as channel:
            api = Api(channel, key)
            for rpc, message in said:
                path = f"/holdfast.v1.{services[rpc]}/{rpc}"
                whole = message.SerializeToString()
                for sent in (whole, whole[: len(whole) // 2] + data):
                    call = channel.unary_unary(path, identity, identity)(sent, metadata=api.metadata, timeout=1)
                    assert await call.code() in EXPECTED, (rpc, message, await call.details())

    @settings(max_examples=60, deadline=None, suppress_health_check=list(HealthCheck))
    @given(st.lists(messages, min_size=1, max_size=4), st.binary(max_size=30))
    def each(said: list[tuple[str, Any]], data: bytes) -> None:
        asyncio.run(run(said, data))

    each()


async def test_damaged_and_made_up_lock_ids_get_the_same_error(api: Api) -> None:
    grant: Grant = await api.acquire("interface/1")
    damaged = grant.lock_id[:-2] + ("AA" if grant.lock_id[-2:] != "AA" else "BB")
    answers = [
        await refused(api.locks("Check", pb.CheckRequest(grant=GrantRef(lock_id=text))))
        for text in (damaged, "hf1_AAAA", "nothing")
    ]
    assert {answer.reason for answer in answers} == {"INVALID_LOCK_ID"}
    assert isinstance(answers[0], Refusal)
    await api.release(grant)
