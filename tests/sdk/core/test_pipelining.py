"""A client sends several batches at a time to a distant group."""

from __future__ import annotations

import pytest

from holdfast.core import send_window
from holdfast.core.refusals import SHARE_PAUSES_MS
from holdfast.core.send_window import OUT_LONG_MS, PIPELINED_BATCHES_MAX
from holdfast_common.protocol.frames import Kind, QuotaShare
from tests.sdk.service import TENANT, name_in
from tests.sdk.world import Peer, World


@pytest.fixture
def far(world: World) -> Peer:
    """Return a client that holds a lock in group 1, which took 200 ms to respond."""
    peer = world.peer()
    peer.lock(name_in(1), ttl_ms=3000).acquire()
    world.flush()
    world.step(200)
    world.settle()
    return peer


def acquire_many(peer: Peer, count: int = 20) -> None:
    for number in range(count):
        peer.lock(name_in(1, f"lock{number}")).acquire()
        peer.world.flush()
        peer.world.step(20)


def test_only_a_distant_group_gets_several_small_batches(peer: Peer, far: Peer) -> None:
    acquire_many(far)
    acquire_many(peer, 6)
    assert (len(peer.sent), len(far.sent)) == (1, PIPELINED_BATCHES_MAX)


def test_late_response_holds_back_the_next_batch_only_briefly(peer: Peer) -> None:
    acquire_many(peer, 2)
    peer.world.step(OUT_LONG_MS)
    assert len(peer.sent) == 2
    acquire_many(peer, 10)
    assert len(peer.sent) == 2


def test_pipelining_stops_at_the_limit_of_the_connection(far: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(send_window, "PIPELINED_REQUESTS_MAX", 5)
    acquire_many(far)
    assert len(far.sent) == 5


def test_keepalive_passes_a_full_pipeline(far: Peer) -> None:
    acquire_many(far, 70)
    assert far.sent[-1].kinds == bytes([Kind.KEEPALIVE])


def test_whole_pipeline_is_resent_in_order_after_a_reconnect(world: World, far: Peer) -> None:
    acquire_many(far)
    before = far.sent
    far.cut()
    far.connect()
    world.flush()
    assert far.sent[: len(before)] == before


def test_acquire_waits_longer_for_the_quota_share_of_a_distant_group(world: World, far: Peer) -> None:
    world.leaders[1].allot(QuotaShare(TENANT, 2, 1, 1, 1))
    promise = far.lock(name_in(1, "second")).acquire()
    world.flush()
    world.step(200)
    world.pass_time(1.5 * sum(SHARE_PAUSES_MS))
    assert not promise.done()
