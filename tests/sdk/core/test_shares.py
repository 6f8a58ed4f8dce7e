"""Tests for an exhausted quota share: the client retries while the group may get more quota, and then fails."""

from __future__ import annotations

import pytest

from holdfast.core.base_hold import State
from holdfast.core.call import CoordinatingCall
from holdfast.core.refusals import SHARE_PAUSES_MS, refusal
from holdfast.errors import QuotaExceeded
from holdfast_common.protocol.frames import MEMORY, Kind, MarkKind, Options, QuotaShare, Status
from holdfast_common.protocol.tenants import Quotas
from tests.sdk.service import TENANT, name_in
from tests.sdk.world import Peer, Promise, World, held

LONGEST_MS = sum(SHARE_PAUSES_MS) * 1.25


def allot(world: World, version: int, held: int = 10, waiters: int = 10, sessions: int = 10, **more: int) -> None:
    for leader in world.leaders.values():
        leader.allot(QuotaShare(TENANT, version, held, waiters, sessions, **more))


def asked(world: World, kind: Kind = Kind.ACQUIRE) -> int:
    return world.kinds().count(kind)


@pytest.mark.parametrize("wait_ms", [0, 60_000])
def test_acquire_succeeds_if_the_group_gets_its_share_of_the_quota_in_time(
    world: World, peer: Peer, wait_ms: int
) -> None:
    allot(world, 2, held=0)
    lock = peer.lock("a", wait_ms=wait_ms)
    promise = lock.acquire()
    world.pass_time(100)
    assert lock.state() == State.ACQUIRING
    allot(world, 3, held=1)
    world.pass_time(LONGEST_MS)
    assert lock.state() == State.HELD
    assert promise.error is None


def test_acquire_raises_quota_exceeded_after_last_retry(world: World, peer: Peer) -> None:
    allot(world, 2, held=0)
    before = asked(world)
    promise = peer.lock("a").acquire()
    world.pass_time(LONGEST_MS + 100)
    assert isinstance(promise.error, QuotaExceeded)
    assert (promise.error.which, promise.error.limit) == ("held", 0)
    assert "the tenant's limit" in str(promise.error)
    assert asked(world) - before == 1 + len(SHARE_PAUSES_MS)


def test_quota_errors_use_names_of_quota_settings() -> None:
    service = {"holders_per_lock", "locks_per_session", "leases_per_client"}
    refused = [status for status in Status if status.name.startswith(("QUOTA_", "TOO_MANY_"))]
    named = {error.which for status in refused if isinstance(error := refusal(status, 7, "a", None), QuotaExceeded)}
    assert len(named) == len(refused)
    assert named - service == set(Quotas.__struct_fields__) - {"rate", "burst", "in_flight"}


def test_retries_after_a_quota_error_stop_at_the_wait_deadline(world: World, peer: Peer) -> None:
    allot(world, 2, held=0)
    before = asked(world)
    promise = peer.lock("a", wait_ms=100).acquire()
    world.pass_time(100)
    assert isinstance(promise.error, QuotaExceeded)
    assert asked(world) - before == 2


@pytest.mark.parametrize(
    ("limit", "ttl_ms", "metadata"), [({"ttl_ms": 1000}, 2000, b""), ({"metadata_bytes": 3}, 1000, b"host")]
)
def test_ttl_and_metadata_limits_fail_without_retry(
    world: World, peer: Peer, limit: dict[str, int], ttl_ms: int, metadata: bytes
) -> None:
    allot(world, 2, **limit)
    promise = peer.lock("a", ttl_ms, metadata=metadata).acquire()
    world.settle()
    assert isinstance(promise.error, QuotaExceeded)
    assert promise.error.limit == next(iter(limit.values()))


@pytest.fixture
def paused(world: World, peer: Peer) -> Peer:
    """Return a client that has used group 1, which is now short of memory."""
    held(peer.lock(name_in(1, "earlier")))
    world.leaders[1].is_short_of_memory = True
    return peer


@pytest.mark.parametrize(("kind", "wait_ms"), [(Kind.ACQUIRE, 0), (Kind.ACQUIRE, 60_000), (Kind.OPEN, 0)])
def test_acquire_of_a_paused_tenant_fails_without_retry(world: World, paused: Peer, kind: Kind, wait_ms: int) -> None:
    before = asked(world, kind)
    session = paused.session() if kind == Kind.OPEN else None
    promise = paused.lock(name_in(1, "a"), wait_ms=wait_ms, session=session).acquire()
    world.pass_time(2 * LONGEST_MS)
    assert isinstance(promise.error, QuotaExceeded)
    assert promise.error.which == MEMORY
    assert asked(world, kind) - before == 1


def test_offer_of_a_paused_tenant_fails_without_retry(world: World, paused: Peer) -> None:
    promise = Promise()
    CoordinatingCall(paused.core, promise, int(Kind.MARK), name_in(1, "q/a"), 0, Options(), lease=int(MarkKind.OFFER))
    world.pass_time(2 * LONGEST_MS)
    assert promise.result[0] == Status.QUOTA_HELD
    assert asked(world, Kind.MARK) == 1


def test_waiter_retries_if_the_quota_is_exceeded_when_its_turn_comes(world: World, peer: Peer, other: Peer) -> None:
    first, second = held(other.lock("a")), held(other.lock("b"))
    lock = peer.lock("a", wait_ms=60_000)
    lock.acquire()
    world.settle()
    assert lock.state() == State.WAITING
    allot(world, 2, held=0)
    first.release()
    world.settle()
    assert lock.state() == State.ACQUIRING
    allot(world, 3, held=5)
    world.pass_time(LONGEST_MS)
    assert lock.state() == State.HELD
    assert second.state() == State.HELD


def test_acquire_cancelled_during_quota_retry_holds_nothing(world: World, peer: Peer) -> None:
    allot(world, 2, held=0)
    lock = peer.lock("a", wait_ms=60_000)
    lock.acquire()
    world.settle()
    lock.give_up()
    allot(world, 3)
    world.pass_time(LONGEST_MS)
    assert lock.state() == State.IDLE
    assert world.counts()["held"] == 0


def test_session_opens_when_session_quota_arrives(world: World, peer: Peer) -> None:
    allot(world, 2, sessions=0)
    session = peer.session()
    lock = peer.lock("a", session=session)
    promise = lock.acquire()
    world.pass_time(100)
    assert lock.state() == State.ACQUIRING
    allot(world, 3, sessions=1)
    world.pass_time(LONGEST_MS)
    assert lock.state() == State.HELD
    assert promise.error is None


def test_session_without_quota_raises_quota_exceeded(world: World, peer: Peer) -> None:
    allot(world, 2, sessions=0)
    refused = peer.lock("a", session=peer.session()).acquire()
    world.pass_time(LONGEST_MS + 100)
    assert isinstance(refused.error, QuotaExceeded)
    assert refused.error.which == "sessions"


def test_session_can_close_while_waiting_for_quota(world: World, peer: Peer) -> None:
    allot(world, 2, sessions=0)
    session = peer.session()
    peer.lock("a", session=session).acquire()
    world.settle()
    ended = Promise()
    session.core.end(ended)
    world.pass_time(LONGEST_MS)
    assert ended.done()
    assert ended.error is None


@pytest.mark.parametrize("quota", ["waiters", "waiters_per_lock"])
@pytest.mark.parametrize(("request_id", "definite"), [(b"", True), (bytes(range(16)), False)])
def test_rejected_attempt_to_steal_a_lock_is_a_definite_failure_unless_it_has_a_request_id(
    world, peer, other, quota, request_id, definite
):
    peer.lock("a", 60_000).acquire()
    world.settle()
    allot(world, 2, **{quota: 0})
    promise = other.lock("a", wait_ms=60_000, steal=True, request=request_id).acquire()
    world.pass_time(2 * LONGEST_MS)
    assert isinstance(promise.error, QuotaExceeded)
    assert promise.error.definite is definite
