"""A client keeps its locks and completes its other calls while commits take seconds, with any number of groups."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from holdfast.core.send_window import PIPELINED_BATCHES_MAX, RENEWAL_GAP_MS
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.limits import POOL_FIRST_GROUPS_MAX, SLOTS
from holdfast_common.protocol.messages import Refusal, SlotTable, Welcome
from holdfast_router.sdk.connection import STALLED_OUTSTANDING_MAX
from tests.sdk import service
from tests.sdk import world as world_module
from tests.sdk.world import Lock, Peer, World

STEP_MS = 100
SYNC_MS = 1400
Connect = Callable[[int], Peer]


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch) -> Connect:
    """Return a function that connects a client to a service with a number of groups."""

    def connect(groups: int) -> Peer:
        table = SlotTable(1, b"".join((slot % groups + 1).to_bytes(2, "little") for slot in range(SLOTS)))
        for module in (service, world_module):
            monkeypatch.setattr(module, "GROUPS", tuple(range(1, groups + 1)))
            monkeypatch.setattr(module, "TABLE", table)
        return World().peer().register()

    return connect


def hold(peer: Peer, count: int, steps: int = 33) -> list[Lock]:
    """Acquire locks during a number of steps, so that their renewals are due at different times."""
    locks = [peer.lock(f"held/{number}") for number in range(count)]
    for turn in range(steps):
        for lock in locks[turn::steps]:
            lock.acquire()
        peer.world.settle()
        peer.world.step(STEP_MS)
    return locks


def slow_disks(peer: Peer, syncs: int, seconds: int) -> Iterator[int]:
    """Yield the elapsed time at each step. A request waits for the running sync, and then for ``syncs`` more."""
    world, due_ms = peer.world, list[int]()
    for elapsed_ms in range(STEP_MS, 1000 * seconds, STEP_MS):
        yield elapsed_ms
        world.step(STEP_MS)
        world.flush()
        due_ms += [(elapsed_ms // SYNC_MS + 1 + syncs) * SYNC_MS] * (len(peer.up) - len(due_ms))
        while due_ms and due_ms[0] <= elapsed_ms:
            del due_ms[0]
            world.deliver_up(peer)
        while peer.down:
            world.deliver_down(peer)


@pytest.mark.parametrize("groups", [40, pytest.param(POOL_FIRST_GROUPS_MAX, marks=pytest.mark.long)])
def test_client_with_many_groups_keeps_its_locks_within_the_limit_of_its_connection(
    connect: Connect, groups: int
) -> None:
    peer = connect(groups)
    locks = hold(peer, 10 * groups)
    most = max(len(peer.up) for _ in slow_disks(peer, syncs=2, seconds=16))
    assert sum(not lock.believed for lock in locks) == 0
    assert most <= groups * PIPELINED_BATCHES_MAX <= STALLED_OUTSTANDING_MAX


@pytest.mark.parametrize(("held", "steps"), [(40, 33), (20, 6)], ids=["steady renewals", "bursts of renewals"])
def test_renewals_do_not_keep_acquires_and_releases_from_being_sent(connect: Connect, held: int, steps: int) -> None:
    peer = connect(2)
    locks, calls = hold(peer, held, steps), []
    for elapsed_ms in slow_disks(peer, syncs=1, seconds=21):
        if elapsed_ms % 500 == 0 and 4000 <= elapsed_ms <= 16_000:
            calls.append(peer.lock(f"free/{elapsed_ms}").acquire())
            if elapsed_ms % 2000 == 0:
                calls.append(locks.pop().release())
    assert [call.error for call in calls if call.error is not None or not call.done()] == []
    assert all(lock.believed for lock in locks)


def test_rejected_batch_is_resent_although_renewals_fill_the_window(connect: Connect) -> None:
    peer = connect(1)
    hold(peer, 20)
    for _ in slow_disks(peer, syncs=2, seconds=2):
        pass
    peer.lock("free").acquire()
    peer.world.step(RENEWAL_GAP_MS)
    peer.world.flush()
    assert Kind.ACQUIRE in peer.sent[-1].kinds
    peer.world.refuse = lambda group, kinds: Refusal(Code.OVERLOADED, "not now", 10)
    peer.up.rotate(1)
    peer.world.deliver_up(peer)
    peer.world.deliver_down(peer)
    peer.world.step(STEP_MS)
    assert any(Kind.ACQUIRE in batch.kinds for batch in peer.sent)


def test_groups_share_the_lower_limit_of_an_older_router(connect: Connect) -> None:
    peer = connect(16)
    peer.core.requests_max = Welcome(1, "older").requests_max
    hold(peer, 400)
    assert max(len(peer.sent) for _ in slow_disks(peer, syncs=2, seconds=4)) == 128
