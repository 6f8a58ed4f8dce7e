"""Tests for the holdfast.v1 RPCs against a real cluster, with their effects checked through the SDK."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration

import holdfast
from holdfast.cluster import LocalCluster
from holdfast.v1 import admin_pb2 as apb
from holdfast.v1 import locks_pb2 as pb
from holdfast.v1 import sessions_pb2 as spb
from holdfast.v1.types_pb2 import END_REASON_FORCED, LOCK_MODE_PERMITS, LOCK_MODE_SHARED, GrantRef, Lock, LostLock
from tests.router.grpc.calling import Api, refused
from tests.support.seeds import unique_text


@pytest.fixture
def name() -> str:
    """Return a unique lock name with characters that need escaping."""
    return f"orders/{unique_text()}/ü {{7}} ?&%/.."


def seconds(value: float) -> Duration:
    return Duration(seconds=int(value), nanos=int(value % 1 * 1_000_000_000))


async def until_shows(watch: Any, held: bool) -> Lock:
    while True:
        lock: Lock = (await watch.read()).lock
        if (lock.holder_count > 0) == held:
            return lock


async def test_lock_can_be_acquired_renewed_checked_read_and_released(
    api: Api, sdk: holdfast.Client, name: str
) -> None:
    grant = await api.acquire(name, ttl=seconds(20), metadata="ada")
    assert (grant.name, 0 < grant.expires_in.seconds < 20) == (name, True)
    info = await sdk.get(name)
    assert (info.holders[0].token, info.holders[0].metadata) == (grant.token, b"ada")
    renewed = await api.locks("Renew", pb.RenewRequest(grant=GrantRef(lock_id=grant.lock_id), ttl=seconds(60)))
    assert 50 < renewed.expires_in.seconds < 60
    assert await api.held(grant)
    lock = (await api.locks("Get", pb.GetRequest(name=name))).lock
    assert [(holder.token, holder.metadata) for holder in lock.holders] == [(grant.token, b"ada")]
    assert 50 < lock.holders[0].remaining.seconds <= 60
    await api.release(grant)
    assert not await api.held(grant)
    again = await refused(api.locks("Release", pb.ReleaseRequest(grant=GrantRef(name=name, token=grant.token))))
    assert (again.status, again.reason) == (grpc.StatusCode.FAILED_PRECONDITION, "NOT_HELD")
    assert (await api.acquire(name)).token > grant.token


async def test_out_of_range_duration_error_uses_grpc_field_name(api: Api, name: str) -> None:
    answer = await refused(api.acquire(name, wait=seconds(301)))
    assert answer.status == grpc.StatusCode.INVALID_ARGUMENT
    assert answer.message == "Expected `int` <= 300000 - at `wait`, in ms"


async def test_acquire_waits_only_if_wait_is_set(api: Api, sdk: holdfast.Client, name: str) -> None:
    lock = await sdk.lock(name).acquire()
    at_once = await refused(api.acquire(name))
    assert (at_once.status, at_once.reason) == (grpc.StatusCode.ABORTED, "LOCK_TIMEOUT")
    waiting = asyncio.ensure_future(api.acquire(name, wait=seconds(15)))
    while not (await sdk.get(name)).waiters:
        pass
    token = lock.token
    await lock.release()
    assert (await waiting).token > token


async def test_cancelled_or_timed_out_acquire_leaves_the_queue(api: Api, sdk: holdfast.Client, name: str) -> None:
    async with sdk.lock(name):
        waiting = api.locks("Acquire", pb.AcquireRequest(name=name, wait=seconds(60)))
        while not (await sdk.get(name)).waiters:
            pass
        waiting.cancel()
        late = await refused(api.locks("Acquire", pb.AcquireRequest(name=name, wait=seconds(60)), timeout=0.3))
        assert late.status == grpc.StatusCode.DEADLINE_EXCEEDED
        async with asyncio.timeout(10):
            while (await sdk.get(name)).waiters:
                pass


async def test_shared_and_permits_modes_are_supported(api: Api, sdk: holdfast.Client, name: str) -> None:
    shared = [await api.acquire(name, mode=LOCK_MODE_SHARED) for _ in range(2)]
    assert (await sdk.get(name)).holder_count == 2
    for grant in shared:
        await api.release(grant)
    await api.acquire(name, mode=LOCK_MODE_PERMITS, permits=2, capacity=3)
    other = await refused(api.acquire(name, mode=LOCK_MODE_PERMITS, permits=1, capacity=4))
    assert (other.status, other.reason) == (grpc.StatusCode.FAILED_PRECONDITION, "CAPACITY_MISMATCH")
    assert (await sdk.get(name)).capacity == 3


async def test_retried_acquire_gets_the_same_grant(api: Api, name: str) -> None:
    first = await api.acquire(name, request_id="deploy 7")
    assert (await api.acquire(name, request_id="deploy 7")).token == first.token
    assert (await refused(api.acquire(name, request_id="deploy 8"))).reason == "LOCK_TIMEOUT"


async def test_force_release_and_steal_take_lock_from_holder(api: Api, sdk: holdfast.Client, name: str) -> None:
    lock = await sdk.lock(name).acquire()
    await api.locks("ForceRelease", pb.ForceReleaseRequest(name=name, reason="maintenance", now=True))
    lost = await lock.lost
    assert lost.name == "FORCED"
    grant = await api.acquire(name)
    stolen = await api.acquire(name, steal=True, now=True, reason="urgent")
    assert stolen.token > grant.token
    assert not await api.held(grant)
    nobody = await refused(api.locks("ForceRelease", pb.ForceReleaseRequest(name=name + "x")))
    assert nobody.reason == "NOT_HELD"


async def test_lock_list_is_paginated(api: Api) -> None:
    prefix = f"list/{unique_text()}/"
    names = {f"{prefix}{number}" for number in range(7)}
    for name in names:
        await api.acquire(name)
    found: list[str] = []
    token = ""
    while True:
        page = await api.locks("List", pb.ListRequest(prefix=prefix, page_size=3, page_token=token))
        found += [lock.name for lock in page.locks]
        token = page.next_page_token
        if not token:
            break
    assert sorted(found) == sorted(names)
    wrong = await refused(api.locks("List", pb.ListRequest(prefix=prefix, page_token="forged")))
    assert wrong.status == grpc.StatusCode.INVALID_ARGUMENT


async def test_watch_streams_current_state_and_every_change(api: Api, sdk: holdfast.Client, name: str) -> None:
    watch = api.locks("Watch", pb.WatchRequest(name=name))
    await until_shows(watch, held=False)
    async with sdk.lock(name) as lock:
        assert (await until_shows(watch, held=True)).holders[0].token == lock.token
    await until_shows(watch, held=False)
    watch.cancel()
    under = api.locks("Watch", pb.WatchRequest(prefix=name))
    async with sdk.lock(name):
        assert (await until_shows(under, held=True)).name == name
    assert (await until_shows(under, held=False)).name == name
    under.cancel()
    neither = await refused(api.locks("Watch", pb.WatchRequest()).read())
    assert neither.status == grpc.StatusCode.INVALID_ARGUMENT


async def test_each_operation_of_a_batch_succeeds_or_fails_on_its_own(api: Api, name: str) -> None:
    operations = [
        pb.BatchOperation(acquire=pb.AcquireRequest(name=name)),
        pb.BatchOperation(get=pb.GetRequest(name="")),
        pb.BatchOperation(check=pb.CheckRequest(grant=GrantRef(name=name + "x", token=1))),
        pb.BatchOperation(release=pb.ReleaseRequest(grant=GrantRef(name=name + "x", token=1))),
    ]
    wrong = await refused(api.locks("Batch", pb.BatchRequest(operations=operations)))
    assert wrong.status == grpc.StatusCode.INVALID_ARGUMENT  # A malformed batch is rejected as a whole.
    del operations[1]
    results = (await api.locks("Batch", pb.BatchRequest(operations=operations))).results
    assert [result.WhichOneof("result") for result in results] == ["acquire", "check", "error"]
    assert (results[2].error.reason, results[2].error.status) == ("NOT_HELD", 9)
    grant = GrantRef(lock_id=results[0].acquire.grant.lock_id)
    more = [
        pb.BatchOperation(renew=pb.RenewRequest(grant=grant)),
        pb.BatchOperation(get=pb.GetRequest(name=name)),
        pb.BatchOperation(force_release=pb.ForceReleaseRequest(name=name, now=True)),
    ]
    kinds = [
        (await api.locks("Batch", pb.BatchRequest(operations=[one]))).results[0].WhichOneof("result") for one in more
    ]
    assert kinds == ["renew", "get", "force_release"]
    for count in (0, 257):
        answer = await refused(api.locks("Batch", pb.BatchRequest(operations=more[:1] * count)))
        assert answer.status == grpc.StatusCode.INVALID_ARGUMENT


async def test_retried_acquire_in_batch_gets_the_same_grant(api: Api, name: str) -> None:
    asked = [
        pb.BatchOperation(acquire=pb.AcquireRequest(name=f"{name}/{at}", request_id=f"{name}/{at}")) for at in range(2)
    ]
    first, again = [await api.locks("Batch", pb.BatchRequest(operations=each)) for each in (asked, asked[::-1])]
    tokens = [result.acquire.grant.token for result in first.results]
    assert [result.acquire.grant.token for result in again.results] == tokens[::-1]
    other = pb.BatchOperation(acquire=pb.AcquireRequest(name=f"{name}/0", request_id="another"))
    (held,) = (await api.locks("Batch", pb.BatchRequest(operations=[other]))).results
    assert (held.error.reason, held.error.definite) == ("LOCK_TIMEOUT", True)


async def test_session_reports_held_and_lost_locks_until_ended(api: Api, sdk: holdfast.Client, name: str) -> None:
    created = await api.sessions("Create", spb.CreateRequest(ttl=seconds(20), metadata="worker"))
    grant = await api.acquire(name, session=created.session)
    assert (await sdk.get(name)).holders[0].session == created.id
    kept = await api.sessions("KeepAlive", spb.KeepAliveRequest(session=created.session))
    assert 0 < kept.expires_in.seconds < 20
    assert [(lock.name, lock.token) for lock in kept.held.locks] == [(name, grant.token)]
    same = await api.sessions("KeepAlive", spb.KeepAliveRequest(session=created.session, seen=kept.seen))
    assert (same.seen, same.HasField("held")) == (kept.seen, False)
    await api.locks("ForceRelease", pb.ForceReleaseRequest(name=name))
    lost = await api.sessions("KeepAlive", spb.KeepAliveRequest(session=created.session, seen=kept.seen))
    assert (lost.HasField("held"), len(lost.held.locks)) == (True, 0)
    assert list(lost.lost) == [LostLock(name=name, token=grant.token, reason=END_REASON_FORCED)]
    assert (kept.more_lost, lost.more_lost) == (True, False)
    parts = (await api.sessions("ListSessions", spb.ListSessionsRequest())).parts
    mine = [part for part in parts if part.id == created.id]
    assert sum(part.held for part in mine) == 1
    assert {part.metadata for part in mine} == {b"worker"}
    await api.sessions("End", spb.EndRequest(session=created.session))
    assert not await api.held(grant)
    for rpc, message in (("KeepAlive", spb.KeepAliveRequest), ("End", spb.EndRequest)):
        over = await refused(api.sessions(rpc, message(session=created.session)))
        assert (over.status, over.reason) == (grpc.StatusCode.NOT_FOUND, "SESSION_LOST")


@pytest.mark.parametrize("batch", [False, True])
async def test_force_release_is_applied_once_per_request_id(api: Api, name: str, *, batch: bool) -> None:
    asked = pb.ForceReleaseRequest(name=name, now=True, request_id=name)
    many = pb.BatchRequest(operations=[pb.BatchOperation(force_release=asked)])
    rpc, message = ("Batch", many) if batch else ("ForceRelease", asked)
    grants = []
    for _ in range(2):
        grants.append(await api.acquire(name))
        await api.locks(rpc, message)
    assert [await api.held(grant) for grant in grants] == [False, True]


async def test_retried_session_create_returns_the_same_session(api: Api, name: str) -> None:
    asked = [spb.CreateRequest(request_id=f"{name}/{number}") for number in (1, 1, 2)]
    first, again, other = [await api.sessions("Create", each) for each in asked]
    assert (again.id, again.session) == (first.id, first.session)
    assert other.id != first.id
    await api.acquire(name, session=first.session)
    assert (await api.sessions("Create", asked[0])).id == first.id


async def test_late_retry_does_not_revive_ended_session(api, name):
    """Otherwise the owner would keep relying on locks that other clients now hold."""
    asked = spb.CreateRequest(request_id=name)
    first = await api.sessions("Create", asked)
    await api.acquire(name, session=first.session)
    await api.sessions("End", spb.EndRequest(session=first.session))
    second = await api.sessions("Create", asked)
    for seen in (first.seen, ""):
        answer = await refused(api.sessions("KeepAlive", spb.KeepAliveRequest(session=first.session, seen=seen)))
        assert answer.status == grpc.StatusCode.NOT_FOUND
    await api.sessions("KeepAlive", spb.KeepAliveRequest(session=second.session, seen=second.seen))


async def test_handle_of_an_ended_session_cannot_affect_a_new_session_with_the_same_id(api, name):
    asked = spb.CreateRequest(request_id=name)
    first = await api.sessions("Create", asked)
    await api.sessions("End", spb.EndRequest(session=first.session))
    second = await api.sessions("Create", asked)
    kept, broken = [await api.acquire(f"{name}/{number}", session=second.session) for number in (1, 2)]
    await api.locks("ForceRelease", pb.ForceReleaseRequest(name=broken.name, now=True))
    await refused(api.sessions("KeepAlive", spb.KeepAliveRequest(session=first.session, seen="1:9,2:9")))
    await refused(api.sessions("End", spb.EndRequest(session=first.session)))
    assert (await refused(api.acquire(name, session=first.session))).reason == "SESSION_LOST"
    news = await api.sessions("KeepAlive", spb.KeepAliveRequest(session=second.session, seen=second.seen))
    assert [lock.name for lock in news.lost] == [broken.name]
    assert await api.held(kept)


async def test_keepalive_flags_unlisted_losses_when_another_keepalive_has_acknowledged_one(api, name):
    made = await api.sessions("Create", spb.CreateRequest())
    for suffix in ("kept", "broken"):
        await api.acquire(f"{{{name}}}/{suffix}", session=made.session)
    await api.locks("ForceRelease", pb.ForceReleaseRequest(name=f"{{{name}}}/broken"))
    news = await api.sessions("KeepAlive", spb.KeepAliveRequest(session=made.session, seen=made.seen))
    assert (len(news.lost), news.more_lost) == (1, False)
    await api.sessions("KeepAlive", spb.KeepAliveRequest(session=made.session, seen=news.seen))
    late = await api.sessions("KeepAlive", spb.KeepAliveRequest(session=made.session, seen=made.seen))
    assert (len(late.lost), late.more_lost) == (0, True)


async def test_retrying_an_acquire_after_the_release_gets_no_second_token(api, name):
    await api.release(await api.acquire(name, request_id=name))
    assert (await refused(api.acquire(name, request_id=name))).reason == "NOT_HELD"


@pytest.mark.parametrize(("request_id", "definite"), [("", "true"), ("deploy-7", "false")])
async def test_rejected_steal_has_a_definite_outcome_only_if_it_has_no_request_id(
    channel, api, name, request_id, definite
):
    stranger = Api(channel, "hf_unknown")
    for call in (
        stranger.acquire(name, steal=True, request_id=request_id),
        api.acquire(name, steal=True, request_id=request_id, session="not a session"),
        stranger.locks("ForceRelease", pb.ForceReleaseRequest(name=name, request_id=request_id)),
        stranger.admin("BreakTenantLock", apb.BreakTenantLockRequest(name=name, request_id=request_id)),
    ):
        assert (await refused(call)).details["ErrorInfo"].metadata["definite"] == definite


async def test_attached_session_lives_as_long_as_its_stream(api: Api, sdk: holdfast.Client, name: str) -> None:
    stream = api.attach()
    await stream.write(spb.AttachRequest(ttl=seconds(3.6), number=1))
    first = await stream.read()
    assert first.number == 1
    grant = await api.acquire(name, session=first.session)
    # Stay silent for longer than the TTL. Renewals keep arriving, and they count from the last message.
    left = [(await stream.read()).expires_in for _ in range(4)]
    assert [duration.ToMilliseconds() for duration in left] == sorted(duration.ToMilliseconds() for duration in left)
    assert left[-1].ToMilliseconds() > 3600
    assert await api.held(grant)
    await stream.write(spb.AttachRequest(number=2))
    while (answer := await stream.read()).number != 2:
        pass
    assert 0 < answer.expires_in.ToMilliseconds() < 3600
    stream.cancel()
    async with asyncio.timeout(10):
        while (await sdk.get(name)).held:
            pass


async def test_existing_session_can_be_attached_and_ended_through_stream(
    api: Api, sdk: holdfast.Client, name: str
) -> None:
    created = await api.sessions("Create", spb.CreateRequest())
    grant = await api.acquire(name, session=created.session)
    stream = api.attach()
    await stream.write(spb.AttachRequest(session=created.session))
    attached = await stream.read()
    assert attached.session == created.session
    assert ([lock.name for lock in attached.held.locks], attached.more_lost) == ([name], True)
    await stream.write(spb.AttachRequest(number=1))
    assert not (await stream.read()).HasField("held")
    await api.locks("ForceRelease", pb.ForceReleaseRequest(name=name))
    await stream.write(spb.AttachRequest(number=2))
    lost = await stream.read()
    assert (lost.number, lost.HasField("held"), len(lost.held.locks)) == (2, True, 0)
    assert ([(lock.name, lock.token) for lock in lost.lost], lost.more_lost) == ([(name, grant.token)], False)
    await stream.write(spb.AttachRequest(end=True))
    assert await stream.read() is grpc.aio.EOF
    assert not await api.held(grant)
    gone = api.attach()
    await gone.write(spb.AttachRequest(session=created.session))
    assert (await refused(gone.read())).status == grpc.StatusCode.NOT_FOUND
    silent = api.attach()
    await silent.done_writing()
    assert (await refused(silent.read())).status == grpc.StatusCode.INVALID_ARGUMENT


async def test_half_closing_attach_stream_does_not_end_session(api: Api, name: str) -> None:
    stream = api.attach()
    await stream.write(spb.AttachRequest(ttl=seconds(20)))
    first = await stream.read()
    await stream.done_writing()
    assert await stream.read() is grpc.aio.EOF
    await api.sessions("KeepAlive", spb.KeepAliveRequest(session=first.session))
    await api.sessions("End", spb.EndRequest(session=first.session))


async def test_grpc_grant_can_be_checked_and_released_through_sdk(
    api: Api, service: LocalCluster, sdk: holdfast.Client, name: str
) -> None:
    grant = await api.acquire(name)
    assert await sdk.check(grant.lock_id)
    await sdk.release(grant.lock_id)
    assert not await api.held(grant)


async def test_revoking_key_cancels_its_calls_and_releases_undelivered_grants(
    api: Api, channel: Any, sdk: holdfast.Client, name: str
) -> None:
    made = await api.admin("CreateKey", apb.CreateKeyRequest(name="short-lived"))
    other = Api(channel, made.api_key)
    async with sdk.lock(name):
        waiting = asyncio.ensure_future(other.acquire(name, wait=seconds(60)))
        operations = [
            pb.BatchOperation(acquire=pb.AcquireRequest(name=f"{name}/had")),
            pb.BatchOperation(acquire=pb.AcquireRequest(name=name, wait=seconds(60))),
        ]
        batch = asyncio.ensure_future(other.locks("Batch", pb.BatchRequest(operations=operations)))
        watch = other.locks("Watch", pb.WatchRequest(name=name))
        await watch.read()
        attached = other.attach()
        await attached.write(spb.AttachRequest(ttl=seconds(10)))
        await attached.read()
        async with asyncio.timeout(10):
            while (await sdk.get(name)).waiters < 2 or not (await sdk.get(f"{name}/had")).held:
                await asyncio.sleep(0.01)
        await api.admin("RevokeKey", apb.RevokeKeyRequest(key=made.key.id))
        for call in (waiting, batch, read_on(watch), read_on(attached)):
            async with asyncio.timeout(5):
                assert (await refused(call)).status == grpc.StatusCode.UNAUTHENTICATED
        async with asyncio.timeout(10):
            while (await sdk.get(name)).waiters or (await sdk.get(f"{name}/had")).held:
                await asyncio.sleep(0.01)


async def read_on(call: Any) -> None:
    """Read a stream to its end."""
    while await call.read() is not grpc.aio.EOF:
        pass
