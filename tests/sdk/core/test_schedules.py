"""Random schedules with lost, duplicated and delayed messages. No client may rely on a lock that it does not hold, and
no lock or ticket may remain at the end."""

from __future__ import annotations

from random import Random

import pytest

from holdfast.core.base_hold import State
from holdfast.core.lock import TICKET_GRACE_MS
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Event
from holdfast_common.protocol.limits import CLIENT_IDLE_MS
from holdfast_common.protocol.messages import Refusal
from tests.sdk.world import Lock, Peer, Promise, Session, World
from tests.support.sampling import mostly_long

NAMES = [f"name-{n}" for n in range(6)]
LATE_MS = 100.0
"""How late the timer of a waiting acquire may fire."""
REFUSALS = [
    Refusal(Code.NOT_LEADER, "no leader"),
    Refusal(Code.OUTCOME_UNKNOWN, "who knows"),
    Refusal(Code.OVERLOADED, "too much", 20),
    Refusal(Code.UNAVAILABLE, "no quorum"),
]


class Schedule:
    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.world = World(seed, drift=0.008 * self.rng.random())
        self.world.lose_event = self.lose_event
        self.world.refuse = self.refuse
        self.trouble = self.rng.choice((0.0, 0.02, 0.1))
        self.pace = self.rng.choice((0.02, 0.05, 0.3))
        """The fraction of steps that start an operation. With a low value, locks are held for longer."""
        self.peers = [self.world.peer(timeout_ms=2000.0) for _ in range(3)]
        self.sessions: dict[Peer, list[Session]] = {
            peer: [peer.session(1000), peer.session(20_000)] for peer in self.peers
        }
        self.calm = False
        self.grants = 0

    def lose_event(self, event: Event) -> bool:
        return not self.calm and self.rng.random() < 2 * self.trouble

    def refuse(self, group: int, kinds: list[int]) -> Refusal | None:
        if self.calm or self.rng.random() >= self.trouble:
            return None
        return self.rng.choice(REFUSALS)

    def run(self, steps: int) -> None:
        for _ in range(steps):
            self.act()
            self.world.check()
        self.calm = True
        self.finish()

    def act(self) -> None:
        chance = self.rng.random()
        peer = self.rng.choice(self.peers)
        if chance < self.pace:
            self.operate(peer)
        elif chance < 0.80:
            self.deliver(peer)
        elif chance < 0.97:
            self.world.step(self.rng.choice((1, 5, 20, 20, 100)))
        elif chance < 0.97 + self.trouble / 4:
            self.break_something(peer)
        self.world.flush()

    def operate(self, peer: Peer) -> None:
        locks = peer.locks
        busy = [lock for lock in locks if lock.state() in (State.HELD, State.LOST)]
        asking = [lock for lock in locks if lock.state() in (State.ACQUIRING, State.WAITING)]
        chance = self.rng.random()
        if busy and chance < 0.5:
            self.rng.choice(busy).release()
        elif asking and chance < 0.6:
            self.rng.choice(asking).give_up()
        elif len(busy) + len(asking) < 6:
            self.acquire(peer)

    def acquire(self, peer: Peer) -> None:
        rng = self.rng
        session = rng.choice([None, *self.sessions[peer]])
        more = {"steal": True} if rng.random() < 0.2 else {}
        ttl_ms, wait_ms = rng.choice((300, 1000, 20_000)), rng.choice((0, 200, 3000, 60_000))
        lock = peer.lock(rng.choice(NAMES), ttl_ms, wait_ms, session=session, **more)
        lock.acquire()
        peer.locks[:] = [other for other in peer.locks if other.state() != State.IDLE]

    def deliver(self, peer: Peer) -> None:
        for _ in range(self.rng.choice((1, 3, 9))):
            if peer.up and self.rng.random() < 0.5:
                self.world.deliver_up(peer)
            elif peer.down:
                self.world.deliver_down(peer)
            self.world.flush()

    def break_something(self, peer: Peer) -> None:
        chance = self.rng.random()
        if chance < 0.4:
            peer.cut()
            if self.rng.random() < 0.7:
                peer.connect()
        elif chance < 0.6:
            self.world.elect(self.rng.choice((1, 2)))
        elif chance < 0.7:
            # Pause all clients, sometimes for so long that the groups forget them.
            self.world.step(self.rng.choice((500, 1500, CLIENT_IDLE_MS + 5000)))
        elif chance < 0.9 and self.world.copies:
            # Deliver a late duplicate of an earlier batch.
            group, section = self.rng.choice(self.world.copies[-50:])
            _, events = self.world.apply(None, group, section)
            self.world.tell(group, events)
        else:
            for other in self.peers:
                other.connect()

    def finish(self) -> None:
        """Stop injecting faults, release everything, and assert that nothing remains."""
        for peer in self.peers:
            peer.connect()
        for peer in self.peers:
            for lock in list(peer.locks):
                self.let_go(lock)
        for _ in range(150):
            # Wait longer than any call's timeout but less than the longest leases, which must be released and not
            # expire.
            self.world.pass_time(20)
            self.world.check()
            for peer in self.peers:
                for lock in list(peer.locks):
                    self.let_go(lock)
        counts = self.world.counts()
        assert counts["held"] == 0, counts
        assert counts["waiters"] == 0, counts
        for peer in self.peers:
            assert not peer.core.busy
            for group in peer.core.groups.values():
                assert not group.tickets
                assert not any(lease.needs_renewal for lease in group.leases.values())
                assert group.writes.watermark == group.writes.next_seq

    def let_go(self, lock: Lock) -> None:
        if lock.state() in (State.HELD, State.LOST):
            lock.release()
        elif lock.state() in (State.ACQUIRING, State.WAITING):
            lock.give_up()


class ReusingSchedule(Schedule):
    """Also acquires a lock object again right after a cancellation or a lazy release, and checks each deadline."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.deadlines: dict[Promise, float] = {}

    def operate(self, peer: Peer) -> None:
        lock = self.rng.choice(peer.locks) if peer.locks and self.rng.random() < 0.5 else None
        if lock is None or lock.state() not in (State.HELD, State.ACQUIRING, State.WAITING):
            super().operate(peer)
            return
        if lock.state() == State.HELD:
            lock.hold.release_lazily(self.rng.choice((0.0, 5.0)))
            self.world.step(self.rng.choice((0, 5)))
            self.world.flush()
        else:
            lock.give_up()
        if lock.state() == State.IDLE:
            promise = lock.acquire()
            self.deadlines[promise] = self.world.now_ms + lock.hold.wait_ms + peer.core.timeout_ms + TICKET_GRACE_MS

    def act(self) -> None:
        super().act()
        self.deadlines = {promise: due_ms for promise, due_ms in self.deadlines.items() if not promise.done()}
        assert all(self.world.now_ms <= due_ms + LATE_MS for due_ms in self.deadlines.values()), "an acquire is overdue"


@pytest.mark.parametrize("schedule", [Schedule, ReusingSchedule])
@pytest.mark.parametrize("block", mostly_long(range(10)))
def test_random_schedules_keep_invariants_and_leak_nothing(block: int, schedule: type[Schedule]) -> None:
    for seed in range(block * 4, block * 4 + 4):
        try:
            schedule(seed).run(1500)
        except AssertionError as error:
            raise AssertionError(f"seed {seed}: {error}") from error
