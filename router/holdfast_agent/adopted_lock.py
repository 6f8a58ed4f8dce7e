"""A lock that a process has reclaimed from a previous agent, and its release."""

from __future__ import annotations

import enum
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any

from msgspec.structs import replace

from holdfast.core.batch import UNAWAITED
from holdfast.core.call import Call, CleanupCall, LeaseAnswer, LeaseCall, LocatingCleanup, NullWaiter
from holdfast.core.expiry import NOT_RENEWED, expiry_text, refused_text
from holdfast.core.lease import RENEWALS_PER_TTL, GroupClient
from holdfast.core.refusals import refusal
from holdfast.core.runtime import RETRY_MS_MAX, Waiter
from holdfast.core.ticks import last_tick_ms
from holdfast.core.trace import TraceContext
from holdfast.errors import LockLost, Rejected
from holdfast_common.protocol.agent import ClaimedHold
from holdfast_common.protocol.batches import process_options
from holdfast_common.protocol.frames import (
    RELEASED_BY_HOLDER,
    SDK_HELD,
    Kind,
    Loss,
    Options,
    Reason,
    Status,
)
from holdfast_common.protocol.limits import DELEGATED_TTL_MS_MAX, TTL_MS_MIN

from .key_client import Reply, Upstream
from .locks import NULL_OUTLET, HeldLock, ProcessLocks, retry_limit_ms
from .saved import SavedAdoptedLock, SavedRelease, load_max_hold, save_max_hold


class Adoption(enum.Enum):
    """The states of an :class:`AdoptedLock`. An :class:`OwnLock` has the state of its hold."""

    UNCONFIRMED = enum.auto()
    """The group has not yet responded to this agent about the lock."""
    CONFIRMED = enum.auto()
    EXPIRED = enum.auto()
    """The lease has expired on the agent's clock. The group may still have it."""
    ENDED = enum.auto()
    """The lock has been released or handed over, or the group has reported its loss."""


class AdoptedLock(HeldLock):
    """A lock that a process has reclaimed from a previous agent.

    The service still attributes the lock to that agent, so this agent renews and releases it by token.

    If the agent renews the lock and its TTL is at most ``DELEGATED_TTL_MS_MAX``, the previous agent may grant it
    locally, so a release frees it only when that agent can no longer rely on it. That is when the old lease expires if
    that agent was killed, if it could not reach the service when it stopped, or if the lock was stolen or broken before
    its reclaim. Otherwise it is at the end of any later renewal by LockID.
    """

    def __init__(self, process: ProcessLocks, upstream: Upstream, claimed: ClaimedHold) -> None:
        super().__init__(
            process, upstream, claimed.name, claimed.max_hold_ms, claimed.renews and not claimed.is_released
        )
        self.token = claimed.token
        self.adopted_ms = upstream.core.clock()
        self._claimed = claimed
        self._ttl_ms = claimed.ttl_ms
        self.is_released = claimed.is_released
        self._state = Adoption.UNCONFIRMED
        self._until_ms = inf
        """The end of the lease, or infinity while it is unknown."""
        self._sent_ms = 0.0
        """The send time of the last renewal that succeeded."""
        self._timer_ms = inf
        """The time for which the next renewal is scheduled. Timers for other times are outdated."""
        self._reason, self._reason_text = Reason.NONE, ""
        self._renewed_in: GroupClient | None = None

    @property
    def group(self) -> GroupClient:
        # The client drops its redirects to a group that fails, but a held lock never leaves its group.
        return self._renewed_in or self.upstream.core.group_of(self.name)

    @staticmethod
    def succeed(old: HeldLock) -> AdoptedLock:
        """Take over a lock of the same agent, and keep its deadline."""
        lock = AdoptedLock(old.process, old.process.upstream, old.as_claimed())
        lock.last_heartbeat_ms, lock.reported_until_ms = old.last_heartbeat_ms, old.reported_until_ms
        lock._until_ms, now_ms = old.until_ms, old.upstream.core.clock()
        lock.grant_may_be_unread = old.grant_may_be_unread
        lock.update_silence(now_ms)
        # The old client's SETTLE should arrive first. Otherwise a release waits for the end of the old lease.
        lock._renew_after(min((old.until_ms - now_ms) / 10, RETRY_MS_MAX))
        return lock

    @staticmethod
    def take_over(old: HeldLock) -> None:
        """Replace a lock that is still held with one that uses its process's current API key."""
        if old.check_held():
            process, key = old.process, (old.name, old.token)
            process.held[key] = AdoptedLock.succeed(old)
            process.upstream.adopted_grants.add(key)
            old.disown_for_reclaim()

    def move_to_current_key(self) -> None:
        AdoptedLock.take_over(self)

    def as_claimed(self) -> ClaimedHold:
        return replace(self._claimed, ttl_ms=self._ttl_ms, max_hold_ms=self.max_hold_ms)

    @property
    def is_confirmed(self) -> bool:
        return self._state is Adoption.CONFIRMED

    @property
    def until_ms(self) -> float:
        return 0.0 if self._state in (Adoption.EXPIRED, Adoption.ENDED) else self._until_ms

    @property
    def ttl_ms(self) -> int:
        return self._ttl_ms

    def check_held(self) -> bool:
        if 0 < self.until_ms <= self.upstream.core.clock():
            self._expect_hand_over()
            self._lose(Reason.EXPIRED, self._expiry_text, Adoption.EXPIRED)
        return self.until_ms != 0

    @property
    def _renewal_ms(self) -> float:
        """The time of the next renewal. A quota may have granted less than the TTL."""
        interval_ms = (self._until_ms - self._sent_ms) / RENEWALS_PER_TTL
        return last_tick_ms(self._sent_ms, interval_ms, self.upstream.core.lease_timers.offset_ms)

    @property
    def _expiry_text(self) -> str:
        core, due_ms = self.upstream.core, self._renewal_ms
        if self.renews and core.login_error is not None:
            return refused_text(core.login_error)
        if not self.renews or self.in_doubt or self.upstream.refusal is not None:
            return NOT_RENEWED
        return expiry_text(core.actor, due_ms, self._until_ms, core.latest_stall(core.clock()), due_ms)

    @property
    def has_ended(self) -> bool:
        return self._state is Adoption.ENDED

    def _hand_over_if_expired(self) -> None:
        if self._state is Adoption.EXPIRED:
            self._state = Adoption.ENDED
            self.group.hand_over(self.name, self.token)

    @property
    def in_doubt(self) -> bool:
        core = self.upstream.core
        return not self.is_confirmed or core.has_clock_jumped or self._sent_ms < core.clock_jumped_at_ms

    def loss_error(self) -> LockLost:
        return self._error(self._reason, self._reason_text)

    def _lose(self, reason: Reason, text: str, state: Adoption = Adoption.ENDED) -> None:
        self._end(state)
        self._reason, self._reason_text = reason, text
        self.note_loss()

    def _end(self, state: Adoption = Adoption.ENDED) -> None:
        self._state = state
        self.upstream.adopted_grants.discard((self.name, self.token))

    # Renewing.

    def renew(self, waiter: Waiter, ttl_ms: int, trace: TraceContext | None = None) -> None:
        self._ttl_ms = ttl_ms or self._ttl_ms
        self._send_renewal(waiter, self._ttl_ms, trace)

    def confirm(self, waiter: Waiter) -> None:
        # A renewal never shortens a lease, so the shortest one serves to read the deadline.
        self._send_renewal(waiter, self._ttl_ms if self._needs_renewal else TTL_MS_MIN)

    @property
    def _needs_renewal(self) -> bool:
        return self.renews and not self.is_process_silent

    def _send_renewal(self, waiter: Waiter, ttl_ms: int, trace: TraceContext | None = None) -> None:
        """Renew the lock by its token. Until it is confirmed, also send a SETTLE, whose ``lease`` carries a flag."""
        core = self.upstream.core
        if not self.is_confirmed:
            # Settle the lock first. If it was delegated, the service does not know yet which token is in use. If the
            # previous agent left it to the process, no other client relies on it, and a release frees it at once.
            self._settle(Call)
        waiter = _AdoptedRenewalWaiter(self, waiter, core.clock())
        LeaseCall(core, waiter, int(Kind.RENEW), self.name, self.token, ttl_ms=ttl_ms, trace=trace)

    def _settle(self, call: type[Call]) -> None:
        options = process_options(self.process.process_info, Options(metadata=self._claimed.metadata))
        call(self.upstream.core, NullWaiter(), int(Kind.SETTLE), self.name, self.token, options, lease=SDK_HELD)

    def send_hand_over(self, waiter: Waiter, options: Options) -> None:
        # The group must first know that this agent has adopted the lock. Both operations share a batch, so that
        # no retry can reorder them, and this agent cannot stop between them.
        if not self._sent_ms:
            self._settle(CleanupCall)
        super().send_hand_over(waiter, options)

    def _renew_after(self, delay_ms: float) -> None:
        """Schedule the next renewal, unless one is due earlier."""
        if (due_ms := self.upstream.core.clock() + delay_ms) < self._timer_ms:
            self._timer_ms = due_ms
            self.upstream.core.after(delay_ms, partial(self._on_renewal_timer, due_ms))

    def _on_renewal_timer(self, due_ms: float) -> None:
        if due_ms == self._timer_ms:
            self._timer_ms = inf
            if self._needs_renewal and self.check_held():
                self._send_renewal(NullWaiter(), self._ttl_ms)

    def reschedule_renewal(self) -> None:
        self._renew_after(0.0)

    def on_renewal_response(self, answer: LeaseAnswer, sent_ms: float) -> None:
        """Extend or lose the lock. ``CHANGED`` means that the hold has been revoked."""
        if not self.until_ms:
            return
        if answer.status == Status.OK:
            now_ms = self.upstream.core.clock()
            # The process keeps its own deadline if another has renewed the lock for longer.
            until_ms = min(answer.until_ms, now_ms + self._ttl_ms)
            self._until_ms = until_ms if self.in_doubt else max(self._until_ms, until_ms)
            self._state, self._sent_ms = Adoption.CONFIRMED, sent_ms
            self._renewed_in = self.upstream.core.group(answer.group)
            self._renew_after(max(self._renewal_ms - now_ms, 0.0))
        elif answer.status == Status.CHANGED:
            reason, text = answer.detail
            self._lose(Reason(reason), text)
        else:
            self._lose(Reason.EXPIRED, "the service has no record of this lock")

    def on_renewal_error(self) -> None:
        self._renew_after(RETRY_MS_MAX)

    # Saving and resuming across a reload.

    def save(self, key: int | None, acquire_id: int | None) -> SavedAdoptedLock:
        claimed = replace(self.as_claimed(), max_hold_ms=save_max_hold(self.max_hold_ms))
        return SavedAdoptedLock(
            claimed, self.last_heartbeat_ms, self.reported_until_ms, self._until_ms, self._sent_ms, key, acquire_id
        )

    @staticmethod
    def resume(process: ProcessLocks, upstream: Upstream, saved: SavedAdoptedLock) -> AdoptedLock:
        claimed = replace(saved.claimed, max_hold_ms=load_max_hold(saved.claimed.max_hold_ms))
        lock = AdoptedLock(process, upstream, claimed)
        lock.last_heartbeat_ms, lock.reported_until_ms = saved.alive_ms, saved.told_ms
        lock._until_ms, lock._sent_ms = saved.until_ms, saved.asked_ms
        if saved.asked_ms:
            lock._state = Adoption.CONFIRMED
            upstream.core.group_of(lock.name).renewed.add(lock.token, saved.until_ms - upstream.core.clock())
        return lock

    # Releasing.

    def disown_for_reclaim(self) -> None:
        if not (self.has_ended or self.is_released):
            self._announce_reclaim()
        self._end()

    def disown(self) -> bytes:
        self._end()
        return self._claimed.metadata

    def release(self, reply: Reply, loss: Loss | None = None) -> None:
        if self.check_held():
            # The process repeats an unsent release at the next agent, which must then take the lock over.
            AdoptedRelease(
                self.upstream, self._claimed, reply, reply.trace, loss, is_confirmed=self.is_confirmed,
                on_shutdown=None if self.is_released else self._announce_reclaim,
            )  # fmt: skip
            self._end()
        else:
            AdoptedRelease(self.upstream, self._claimed, NullWaiter(), None, loss, is_confirmed=False)
            reply.set_exception(self.loss_error())

    def cancel(self) -> None:
        self.release(Reply(NULL_OUTLET, 0, self.upstream))

    def on_process_exit(self) -> None:
        if not self.until_ms:
            self._hand_over_if_expired()
            return
        self._end()
        if self.renews:
            due_ms = self.upstream.core.clock() + self._claimed.lock_delay_ms
            self.upstream.release_when_due(SavedRelease(self.name, self.token, due_ms))


class _AdoptedRenewalWaiter(NullWaiter):
    """The waiter for the renewal of an adopted lock. It also accepts a response that arrives after the timeout."""

    def __init__(self, lock: AdoptedLock, waiter: Waiter, sent_ms: float) -> None:
        self._lock = lock
        self._waiter = waiter
        self._sent_ms = sent_ms

    def set_result(self, result: Any, /) -> None:
        self._lock.on_renewal_response(result, self._sent_ms)
        self._waiter.set_result(None)

    def set_exception(self, exception: BaseException, /) -> None:
        waiter, self._waiter = self._waiter, NullWaiter()
        waiter.set_exception(exception)
        self._lock.on_renewal_error()


class AdoptedRelease(NullWaiter):
    """Releases an adopted lock. The process gets the response or the first error, and retries continue for a TTL.

    During an outage, they continue for at least ``SHARED_RETRY_MS``. An outage makes a lease last longer.
    ``on_shutdown`` is called if the agent stops before it has sent the release. The lock may also be one that this
    agent has forgotten.

    The group frees such a lock at once only for the agent that has taken it over with a SETTLE. But a previous agent
    that has received the release may have granted the lock to another process, and a SETTLE would take it from that
    process. So an unconfirmed lock gets a CHECK first, which succeeds only if the token is certainly the one in use.
    """

    def __init__(
        self,
        upstream: Upstream,
        grant: ClaimedHold,
        reply: Waiter,
        trace: TraceContext | None,
        loss: Loss | None,
        *,
        is_confirmed: bool,
        on_shutdown: Callable[[], None] | None = None,
    ) -> None:
        core = self._core = upstream.core
        self._unsent_releases = upstream.unsent_releases
        self._grant = grant
        self._reply = reply
        self._trace = trace
        self._loss = loss
        self._on_shutdown = on_shutdown
        self._started_ms = core.clock()
        self._checked_in: GroupClient | None = None
        """The group in which the CHECK has found an unconfirmed lock."""
        self._send(Kind.RELEASE if is_confirmed else Kind.CHECK)

    def _send(self, kind: Kind) -> None:
        core, grant, self._kind = self._core, self._grant, kind
        name, token, group = grant.name, grant.token, self._checked_in or core.group_of(grant.name)
        if kind == Kind.CHECK:
            self._unsent_releases[name, token] = self._on_shutdown
            LocatingCleanup(core, self, int(kind), name, token)
            return
        if self._checked_in is not None:
            # The SETTLE shares a batch with the release, so that this agent cannot stop between them. It follows no
            # redirect, and the client may have dropped that of a straggler while the CHECK waited out an outage.
            core.expect(name, group)
            group.writes.call(UNAWAITED, int(Kind.SETTLE), name, SDK_HELD, token)
        reason, options = group.loss_report(self._loss)
        # A previous agent that still runs may grant any other lock locally when the process exits.
        flag = RELEASED_BY_HOLDER if grant.ttl_ms > DELEGATED_TTL_MS_MAX or not grant.renews else 0
        CleanupCall(core, self, int(kind), name, token, options, lease=flag, wait_ms=reason, trace=self._trace)

    def set_result(self, result: Any, /) -> None:
        """Send the next operation, or respond to the process."""
        grant, (status, group, detail) = self._grant, result
        self._unsent_releases.pop((grant.name, grant.token), None)
        if self._kind == Kind.CHECK and status == Status.OK:
            self._checked_in = self._core.group(group)
            self._send(Kind.RELEASE)
        elif status == Status.OK or grant.is_released:
            self._reply.set_result(None)
        elif status == Status.NOT_HELD:
            self._reply.set_exception(LockLost(grant.name, grant.token, Reason.EXPIRED))
        else:
            self._reply.set_exception(refusal(status, detail, grant.name, None))

    def set_exception(self, exception: BaseException, /) -> None:
        reply, self._reply = self._reply, NullWaiter()
        reply.set_exception(exception)
        # A write with an unknown outcome is still in flight.
        is_over = self._kind == Kind.CHECK or isinstance(exception, Rejected)
        limit_ms = max(self._grant.ttl_ms, retry_limit_ms(exception))
        if is_over and not self._core.closing and self._core.clock() < self._started_ms + limit_ms:
            self._core.retry_after(RETRY_MS_MAX, partial(self._send, self._kind))
        else:
            self._unsent_releases.pop((self._grant.name, self._grant.token), None)
