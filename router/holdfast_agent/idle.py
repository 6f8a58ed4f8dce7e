"""Delegated locks that no process is using. The agent can grant them without contacting the service.

Delegation pays off only for locks that are reused. The first time a lock is acquired, the agent requests just one
fencing token, which keeps the release cheap. It requests more tokens each time the previous range is used up.

The lease of an idle lock is not renewed. Its right to grant is, by one confirmation for all locks in its shard group.
"""

from __future__ import annotations

from collections import OrderedDict
from functools import partial
from math import inf
from typing import Final, TypeVar

from holdfast.core.base_hold import HELD
from holdfast.core.call import NullWaiter
from holdfast.core.client import ClientCore
from holdfast.core.confirmations import CONFIRMATION_TTL_MS, Confirmations
from holdfast.core.delegated import DelegatedHold
from holdfast.core.lease import GroupClient
from holdfast.core.saved import SavedHold
from holdfast_common.protocol.agent import IDLE_LOCKS, Acquire
from holdfast_common.protocol.frames import Options, Reason
from holdfast_common.protocol.limits import DELEGATED_TOKENS_MAX

MIN_TTL_FRACTION: Final = 0.5
"""The fraction of the TTL that must remain for the agent to grant an idle lock by itself.

If the service goes down, this remaining time is all that the process has.
"""
FULL_TTL_FRACTION: Final = 0.95
"""Like ``MIN_TTL_FRACTION``, but for an acquire with ``renew=False``, whose caller relies on getting the whole TTL."""
EVICTED_FRACTION: Final = 0.1
"""The fraction of the idle locks that is released at once when there are too many."""
RELEASE_WITHIN_MS: Final = 50.0
"""How long the release of a lock that cannot be reused waits to share a log entry with the next acquire in its group.

Other clients hardly notice the delay, because the lock is still delegated, and a recall ends the wait.
"""
QUOTA_SHARE: Final = 0.75
"""The fraction of a tenant's quota share in a group above which the agent releases its idle locks there.

The rest stays free for other acquires. If another group needs quota, the service can move it there.
"""
TOKENS_ON_REUSE: Final = 64
"""The number of fencing tokens that the agent requests when a lock is acquired for the second time."""
TOKENS_GROWTH: Final = 4
RECALL_COOLDOWN_MS: Final = 30_000.0
"""How long the agent refrains from requesting delegation of a lock after a recall for another machine."""
NAMES_MAX: Final = 20_000
"""The maximum number of lock names that the agent remembers as recently used, and likewise as recalled."""
SWEEP_MS: Final = 800.0
"""The interval between sweeps, and so between the confirmations from a group."""
SWEPT_TTL_MS_MIN: Final = 4 * SWEEP_MS
"""The shortest TTL with which a sweep releases an idle lock well before it expires and would count as lost."""

T = TypeVar("T")


class IdleHold:
    """A delegated lock that no process is using. This object receives the notifications about the underlying hold."""

    __slots__ = ("_locks", "group", "hold", "until_ms")

    def __init__(self, locks: IdleLocks, group: IdleGroup, hold: DelegatedHold) -> None:
        self._locks = locks
        self.group = group
        self.hold = hold
        self.until_ms = hold.until_ms - hold.ttl_ms * MIN_TTL_FRACTION
        """The time after which too little of the lease remains for a local grant."""
        hold.renews, hold.is_idle = False, True

    def is_usable(self, now_ms: float) -> bool:
        """Return whether the lock can still be granted locally."""
        if now_ms >= self.until_ms:  # The response to a renewal may have arrived since the release.
            self.until_ms = self.hold.until_ms - self.hold.ttl_ms * MIN_TTL_FRACTION
        return now_ms < self.until_ms and self.hold.can_grant_at(now_ms)

    def hold_lost(self, reason: Reason, text: str) -> None:
        self._locks.forget(self)
        self.hold.loss = None  # No process was using the lock.
        self.hold.release(None)

    def hold_recalled(self) -> None:
        self._locks.note_recall(self.hold.name)
        self._locks.forget(self)
        self.hold.release(None)


class _LockDelayListener:
    """The listener of a resumed lock that waits for its lock delay. Such a lock is never delegated."""

    def __init__(self, hold: DelegatedHold) -> None:
        self._hold = hold

    def hold_lost(self, reason: Reason, text: str) -> None:
        self._hold.cancel_or_release()


class IdleGroup:
    """The state that the idle locks in one shard group share."""

    __slots__ = ("_locks", "confirmations", "count", "used_ms")

    def __init__(self, locks: IdleLocks, group: GroupClient) -> None:
        self._locks = locks
        self.confirmations = Confirmations(group, self._check_quota)
        self.count = 0
        """The number of idle locks at the last sweep."""
        self.used_ms = -inf
        """The time at which a lock last became idle."""

    def is_worth_confirming(self, now_ms: float) -> bool:
        """Return whether the confirmations since the last use have cost less than one operation per idle lock."""
        return now_ms - self.used_ms < max(self.count, 1) * SWEEP_MS

    def _check_quota(self, held: int, share: int) -> None:
        """Release idle locks if the tenant's ``held`` locks come close to its quota ``share`` in this group."""
        excess = held - int(share * QUOTA_SHARE)
        if excess > 0:
            self._locks.release_in_group(self, excess)


class IdleLocks:
    """The idle locks of one API key."""

    def __init__(self, core: ClientCore, limit: int = IDLE_LOCKS) -> None:
        """Keep at most ``limit`` idle locks. A limit of 0 disables delegation."""
        self._core = core
        self.limit = limit
        self.is_key_accepted = True
        """Whether the service accepts the API key."""
        self._holds: dict[str, IdleHold] = {}
        """The idle locks by name, longest idle first."""
        self._groups: dict[GroupClient, IdleGroup] = {}
        self._pending_acquires: dict[str, int] = {}
        """The number of acquires pending in the service, by name."""
        self._token_counts: OrderedDict[str, int] = OrderedDict()
        """The number of fencing tokens that the agent last requested, by lock name."""
        self._recalled_until_ms: OrderedDict[str, float] = OrderedDict()
        """For each recalled lock, the time until which the agent does not request its delegation again."""
        self.recalls = 0
        self._is_sweep_scheduled = False
        self._timed_holds: set[DelegatedHold] = set()
        """The locks that have a timer of their own, because their TTL is below ``SWEPT_TTL_MS_MIN``."""
        self._lock_delay_holds: set[DelegatedHold] = set()
        """The locks of exited processes that are waiting for their lock delay to pass."""

    def __len__(self) -> int:
        return len(self._holds)

    # Acquires that go to the service.

    def start_acquire(self, name: str) -> int:
        """Record that an acquire of this lock is being sent to the service, and return how many fencing tokens to
        request."""
        self._pending_acquires[name] = self._pending_acquires.get(name, 0) + 1
        if not self.limit or self._recalled_until_ms.get(name, 0.0) > self._core.clock():
            return 0
        previous = self._token_counts.pop(name, 0)
        tokens = min(max(previous * TOKENS_GROWTH, TOKENS_ON_REUSE), DELEGATED_TOKENS_MAX) if previous else 1
        _remember(self._token_counts, name, tokens)
        return tokens

    def finish_acquire(self, name: str) -> None:
        """Record that an acquire of this lock got its response or was cancelled."""
        remaining = self._pending_acquires.pop(name) - 1
        if remaining:
            self._pending_acquires[name] = remaining

    def note_recall(self, name: str) -> None:
        """Record a recall, and stop requesting delegation of the lock for a while unless a local process awaits it."""
        self.recalls += 1
        self._token_counts.pop(name, None)
        if name in self._pending_acquires:
            # A local process is waiting, so the lock is still used here. It waits in the service's queue like any other
            # client, and the service delegates the lock again only once that queue is empty.
            _remember(self._token_counts, name, 1)
            return
        self._recalled_until_ms.pop(name, None)
        _remember(self._recalled_until_ms, name, self._core.clock() + RECALL_COOLDOWN_MS)

    def confirm_with_group(self, hold: DelegatedHold) -> None:
        """Let the confirmations from its group count for a hold that can be granted again."""
        if hold.token < hold.last_token:
            hold.confirmations = self._group_of(hold).confirmations

    def _group_of(self, hold: DelegatedHold) -> IdleGroup:
        group = self._groups.get(hold.group)
        if group is None:
            group = self._groups[hold.group] = IdleGroup(self, hold.group)
        return group

    # Idle locks.

    def add(self, hold: DelegatedHold) -> None:
        """Keep a lock for reuse after a process has released it. If it cannot be reused, release it in the service."""
        now_ms = self._core.clock()
        if hold.name in self._pending_acquires or not self.is_key_accepted:
            hold.release(None)
        elif not hold.can_grant_at(now_ms):
            hold.release_lazily(RELEASE_WITHIN_MS)
        else:
            self._store_idle(hold, now_ms)
            if len(self._holds) > self.limit:
                self._release_oldest(int(self.limit * EVICTED_FRACTION) + 1)

    def _store_idle(self, hold: DelegatedHold, now_ms: float) -> None:
        group = self._group_of(hold)
        group.used_ms = now_ms
        idle = self._holds[hold.name] = IdleHold(self, group, hold)
        hold.set_listener(idle)
        if not self._is_sweep_scheduled:
            self._schedule_sweep()
        if hold.ttl_ms < SWEPT_TTL_MS_MIN and hold not in self._timed_holds:
            self._start_timer(idle, now_ms)

    def _start_timer(self, idle: IdleHold, now_ms: float) -> None:
        self._timed_holds.add(idle.hold)
        self._core.after(max(idle.until_ms - now_ms, 1.0), partial(self._on_timer, idle.hold))

    def _on_timer(self, hold: DelegatedHold) -> None:
        """Release a lock with a short TTL if it is idle and can no longer be granted."""
        self._timed_holds.discard(hold)
        idle, now_ms = self._holds.get(hold.name), self._core.clock()
        if idle is None or idle.hold is not hold or self._core.closed:
            return
        if idle.is_usable(now_ms):
            self._start_timer(idle, now_ms)
        else:
            self.release(hold.name)

    def take(self, request: Acquire) -> DelegatedHold | None:
        """Return the idle lock for this acquire, or None. An idle lock that does not suit the acquire is released."""
        idle = self._holds.pop(request.name, None)
        if idle is None:
            return None
        hold, now_ms = idle.hold, self._core.clock()
        is_plain = request.options is None or request.options == Options(metadata=request.options.metadata)
        has_time = request.renews or hold.until_ms >= now_ms + hold.ttl_ms * FULL_TTL_FRACTION
        if is_plain and hold.ttl_ms == request.ttl_ms and has_time and idle.is_usable(now_ms) and not hold.in_doubt:
            return hold
        hold.release(None)
        return None

    def release_later(self, hold: DelegatedHold, delay_ms: int) -> None:
        """Release an exited process's lock after the lock delay, because the process's last writes may still be in
        flight."""
        self._lock_delay_holds.add(hold)
        self._core.after(delay_ms, partial(self._end_delay, hold))

    def _end_delay(self, hold: DelegatedHold) -> None:
        if hold in self._lock_delay_holds:
            self._lock_delay_holds.discard(hold)
            hold.cancel_or_release()

    def forget(self, idle: IdleHold) -> None:
        if self._holds.get(idle.hold.name) is idle:
            del self._holds[idle.hold.name]

    def release(self, name: str) -> None:
        """Release the lock with this name if it is idle."""
        if name in self._holds:
            self._holds.pop(name).hold.release(None)

    def _release_oldest(self, count: int) -> None:
        """Release the locks that have been idle longest. The releases share a batch."""
        for name in [*self._holds][:count]:
            self.release(name)

    def release_in_group(self, group: IdleGroup, count: int) -> None:
        """Release the locks that have been idle longest in one shard group."""
        for name in [name for name, idle in self._holds.items() if idle.group is group][:count]:
            self.release(name)

    def close(self) -> None:
        """Release all idle locks, because the service has rejected the API key or the agent is shutting down."""
        self.is_key_accepted = False
        self._release_oldest(len(self._holds))
        delayed, self._lock_delay_holds = self._lock_delay_holds, set()
        for hold in delayed:
            if hold.state is HELD:
                hold.disown()  # The service lets the lease expire and then applies the lock delay.

    def _schedule_sweep(self) -> None:
        self._is_sweep_scheduled = True
        self._core.after(SWEEP_MS, self._sweep)

    def _sweep(self) -> None:
        """Release the locks that can no longer be granted, and request the confirmations for the others."""
        self._is_sweep_scheduled = False
        now_ms = self._core.clock()
        for group in self._groups.values():
            group.count = 0
        for idle in [*self._holds.values()]:
            group = idle.group
            # The first test is cheap. A lock that passes it wrongly is still checked before a grant, and recalled.
            is_confirmed = now_ms < idle.until_ms and now_ms < group.confirmations.sent_ms + CONFIRMATION_TTL_MS
            if is_confirmed or idle.is_usable(now_ms):
                group.count += 1
            else:
                self.release(idle.hold.name)
        to_confirm = [
            group for group in self._groups.values() if self.is_key_accepted and group.is_worth_confirming(now_ms)
        ]
        for group in to_confirm:
            group.confirmations.request()
        if self._holds or to_confirm:
            self._schedule_sweep()

    # Saving and resuming across a reload.

    def save(self) -> list[SavedHold]:
        delayed = [hold for hold in self._lock_delay_holds if hold.state is HELD]
        return [hold.save() for hold in (*(idle.hold for idle in self._holds.values()), *delayed)]

    def resume(self, saved: list[SavedHold]) -> None:
        for state in saved:
            delay_ms = state.options.lock_delay_ms if state.options is not None else 0
            options = state.options if delay_ms else None
            hold = DelegatedHold(self._core, state.name, state.ttl_ms, 0, options, renews=state.renews, tokens=0)
            hold.resume(state, NullWaiter(), _LockDelayListener(hold))
            if delay_ms:
                self.release_later(hold, delay_ms)  # Restart the delay, because the elapsed part was not saved.
            else:
                self.confirm_with_group(hold)
                self._store_idle(hold, self._core.clock())


def _remember(names: OrderedDict[str, T], name: str, value: T) -> None:
    names[name] = value
    if len(names) > NAMES_MAX:
        names.popitem(last=False)
