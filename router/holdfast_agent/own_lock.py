"""A lock that the agent has acquired for a process, and may grant again without the service."""

from __future__ import annotations

from functools import partial

from holdfast.core.base_hold import HELD, LOST, WAITING, outlives_loss
from holdfast.core.call import NullWaiter
from holdfast.core.confirmations import CONFIRMATION_TTL_MS
from holdfast.core.delegated import DelegatedHold
from holdfast.core.lease import GroupClient
from holdfast.core.runtime import Waiter, complete
from holdfast.core.trace import TraceContext
from holdfast.errors import LockLost
from holdfast_common.protocol.agent import Acquire, ClaimedHold
from holdfast_common.protocol.frames import (
    Loss,
    Reason,
)
from holdfast_common.protocol.limits import DELEGATED_TTL_MS_MAX

from .adopted_lock import AdoptedLock
from .idle import FULL_TTL_FRACTION
from .key_client import Outlet, Reply, Upstream
from .locks import NULL_OUTLET, HeldLock, ProcessLocks
from .quiet import QuietGrants
from .saved import SavedOwnLock, SavedReply, load_max_hold, save_max_hold


class OwnLock(HeldLock):
    """A lock that a process requested from this agent.

    This object receives the result of the acquire and, after the grant, the notifications about the hold.
    """

    __slots__ = ("hold", "id", "quiet_grants", "reply")

    def __init__(self, process: ProcessLocks, request: Acquire, reply: Reply, hold: DelegatedHold) -> None:
        super().__init__(process, reply.upstream, request.name, request.max_hold_ms, request.renews)
        self.id = request.id
        self.reply = reply
        self.hold = hold
        hold.is_id_exposed = False
        self.quiet_grants: QuietGrants | None = None
        """The quiet grants that this grant belongs to, if the process may release it without a response."""

    @property
    def group(self) -> GroupClient:
        return self.hold.group

    @staticmethod
    def acquire(process: ProcessLocks, request: Acquire, reply: Reply) -> None:
        """Grant an idle lock if a suitable one exists, and otherwise request the lock from the service."""
        upstream = process.upstream
        hold = upstream.idle_locks.take(request)
        if hold is not None:
            OwnLock(process, request, reply, hold)._grant_locally(request)
            return
        upstream.cache.release(request.name)  # Otherwise the service would have to recall the cache entry first.
        hold = DelegatedHold(
            upstream.core, request.name, request.ttl_ms, request.wait_ms, request.options, request.renews,
            upstream.idle_locks.start_acquire(request.name),
        )  # fmt: skip
        lock = process.acquiring[request.id] = OwnLock(process, request, reply, hold)
        hold.trace = reply.trace
        if process.process_info and upstream.core.ready:
            process.attach_process_info(hold)
        hold.acquire(lock, lock)

    def _grant_locally(self, request: Acquire) -> None:
        """Grant an idle lock to the process, with the next fencing token of the delegated range."""
        hold, process = self.hold, self.process
        hold.end_idle(self.renews)
        self.token = hold.grant_next()
        hold.set_listener(self)
        hold.options, hold.metadata = request.options, request.options.metadata if request.options is not None else b""
        hold.process = process.process_info
        process.add_held(self, self.id)
        self.upstream.grant_count += 1
        self.upstream.local_grant_count += 1
        self.last_heartbeat_ms = self.reply.arrived_ms
        if self.reply.span is not None:
            self.reply.span.end(token=self.token, local=True)
        self._send_grant()

    def _send_grant(self) -> None:
        """Send the grant to the process, with the time until which it may release without waiting for a response."""
        hold, reply = self.hold, self.reply
        quiet_until_ms: float | None = None
        grants = self.process.quiet_grants.get(reply.outlet)
        if grants is not None:
            quiet_until_ms = 0.0
            if self.renews and hold.is_delegated and not hold.is_recalled:
                if grants.is_ending:
                    grants = self.process.quiet_grants[reply.outlet] = QuietGrants(grants.send_attend)
                # After this time the lock may be taken, which only the response to a release would show.
                self.quiet_grants, quiet_until_ms = grants, hold.confirmed_ms + CONFIRMATION_TTL_MS
        self.reported_until_ms = reply.send_held(self.token, hold.until_ms, quiet_until_ms)

    # The hold's waiter.

    def done(self) -> bool:
        return False

    def set_result(self, result: object, /) -> None:
        """Record the service's grant and pass it on to the process, after a renewal if the lease is in doubt."""
        process, self.token = self.process, self.hold.token
        self._finish_acquire()
        process.note_grant(self.hold)
        self.upstream.idle_locks.confirm_with_group(self.hold)
        self.upstream.grant_count += 1
        process.add_held(self, self.id)
        self.upstream.count_operation()
        if self.hold.in_doubt:
            self.query_lease(_GrantReply(self))
        else:
            self.last_heartbeat_ms = self.upstream.core.now_ms
            self._send_grant()

    def set_exception(self, exception: BaseException, /) -> None:
        self._finish_acquire()
        self.upstream.count_operation()
        self.reply.set_exception(exception)

    def _finish_acquire(self) -> None:
        self.hold.trace = None
        del self.process.acquiring[self.id]
        self.upstream.idle_locks.finish_acquire(self.name)

    def hold_lost(self, reason: Reason, text: str) -> None:
        if self._awaits_hand_over:
            self._expect_hand_over()
        self.note_loss()

    def hold_recalled(self) -> None:
        self.upstream.idle_locks.note_recall(self.name)
        if self.quiet_grants is None:
            self.hold.settle()
        else:
            self.quiet_grants.end(self._settle_if_held)

    def _settle_if_held(self) -> None:
        if self.hold.state is HELD:
            self.hold.settle()

    # The held lock.

    @property
    def until_ms(self) -> float:
        return self.hold.until_ms

    @property
    def ttl_ms(self) -> int:
        return self.hold.ttl_ms

    def check_held(self) -> bool:
        self.hold.check_expiry()
        return self.hold.until_ms != 0

    @property
    def in_doubt(self) -> bool:
        return self.hold.in_doubt

    @property
    def is_lease_short(self) -> bool:
        now_ms = self.upstream.core.clock()
        return now_ms < self.until_ms < now_ms + self.hold.ttl_ms * FULL_TTL_FRACTION

    def loss_error(self) -> LockLost:
        return self._error(self.hold.reason or Reason.RELEASED, self.hold.reason_text)

    def renew(self, waiter: Waiter, ttl_ms: int, trace: TraceContext | None = None) -> None:
        lease = self.hold.lease
        assert lease is not None, "cannot renew a lock that is not held"
        if self.hold.is_recalled and self.quiet_grants is not None and not self.quiet_grants.is_over:
            # The service does not extend a recalled hold, so the SETTLE that follows ATTEND must be sent first.
            self.quiet_grants.end(partial(self._renew_if_held, waiter, ttl_ms, trace))
            return
        if ttl_ms:
            self.hold.ttl_ms = lease.ttl_ms = ttl_ms
            if ttl_ms > DELEGATED_TTL_MS_MAX:
                self.hold.settle()  # An idle lock would block the name for the whole TTL if the agent crashed.
        lease.renew(waiter, trace)

    def _renew_if_held(self, waiter: Waiter, ttl_ms: int, trace: TraceContext | None) -> None:
        if self.check_held():
            self.renew(waiter, ttl_ms, trace)
        else:
            complete(waiter)

    def reschedule_renewal(self) -> None:
        self.hold.renews = self.renews and not self.is_process_silent
        if self.hold.lease is not None:
            self.hold.lease.schedule()

    def release(self, reply: Reply, loss: Loss | None = None) -> None:
        if not self.check_held():
            self.hold.loss = self.hold.loss or loss
            self.release_if_lost()
            reply.set_exception(self.loss_error())
        elif loss is not None:
            self.hold.release_as_lost(loss, reply)
        elif not self._release_locally(reply):
            self.hold.trace = reply.trace
            self.hold.release(reply)

    def release_quietly(self) -> None:
        """Handle a QUIET_RELEASE. A lost lock is remembered, so that a RELEASE that follows still reports the loss."""
        if not self.check_held():
            self.release_if_lost()
        elif self.quiet_grants is not None and not self.quiet_grants.is_over:  # Otherwise the process has seen ATTEND.
            del self.process.held[self.name, self.token]
            if not self._release_locally():
                self.hold.release(None)

    def _release_locally(self, reply: Reply | None = None) -> bool:
        """Release a delegated lock locally, and return whether that was possible.

        The service does not need to know. If another client requests the lock, the service recalls it from the agent.
        """
        hold = self.hold
        if hold.state is not HELD or not hold.is_delegated or hold.is_recalled:
            return False
        if reply is not None:
            if hold.may_be_stolen:
                return False  # Only the response to a release shows whether the process has lost the lock.
            reply.send_local_done()
        self.upstream.idle_locks.add(hold)
        return True

    def release_if_lost(self) -> None:
        if self.hold.state is LOST:
            self.hold.release(None)

    @property
    def _awaits_hand_over(self) -> bool:
        return self.hold.reason == Reason.EXPIRED and self.hold.outlives_loss and not self.hold.is_id_exposed

    def _hand_over_if_expired(self) -> None:
        if self._awaits_hand_over:
            self.hold.group.hand_over(self.name, self.token)
        self.hold.is_id_exposed = True  # If the lease expires later, as in a lock delay, the hold hands itself over.

    def abandon(self) -> None:
        # A process that hands its locks over may also have passed on the LockID of one that the agent renews.
        if not (self.hold.outlives_loss or outlives_loss(self.hold.reason, is_shared=self.process.hands_over_at_exit)):
            self.release_if_lost()

    def may_be_grant_of(self, acquire_id: int) -> bool:
        return self.id == acquire_id

    def cancel(self) -> None:
        """Undo the acquire, whether it is still pending or was granted."""
        if self.reply.span is not None:
            self.reply.span.abandon("cancelled")
        if not self.token:
            self.upstream.idle_locks.finish_acquire(self.name)
        self.release_if_lost()  # The caller has never seen this grant.
        if not self._release_locally():
            self.hold.cancel_or_release()

    def on_process_exit(self) -> None:
        """Release an exited process's lock after its lock delay, or leave it to expire if it has ``renew=False``."""
        options = self.hold.options
        # The process may have settled the lock through another agent, which only a renewal of this lease reveals.
        self.hold.confirmations = None
        self._hand_over_if_expired()
        if not self.renews and self.hold.state is HELD:
            if self.process.hands_over_at_exit:
                self.hold.disown_for_reclaim()
            else:
                self.hand_over(NullWaiter())
        elif options is not None and options.lock_delay_ms and self.hold.state is HELD:
            self.upstream.idle_locks.release_later(self.hold, options.lock_delay_ms)
        elif not self._release_locally():
            self.hold.cancel_or_release()

    def disown(self) -> bytes:
        self.hold.disown()
        return self.hold.metadata

    def disown_for_reclaim(self) -> None:
        if self.check_held():
            self.hold.disown_for_reclaim()
        elif self._awaits_hand_over:  # Otherwise the group would ignore a hand-over by the next agent.
            self._announce_reclaim()

    def as_claimed(self) -> ClaimedHold:
        hold = self.hold
        delay_ms = hold.options.lock_delay_ms if hold.options is not None else 0
        return ClaimedHold(self.name, self.token, hold.ttl_ms, self.max_hold_ms, delay_ms, self.renews, hold.metadata)

    def move_to_current_key(self) -> None:
        hold, process = self.hold, self.process
        if hold.state is WAITING or hold.is_held_back:  # A place cannot move, so the acquire starts again.
            wait_ms = hold.wait_ms and int(min(max(hold.wait_left_ms, 1), hold.wait_ms))
            request = Acquire(self.id, self.name, hold.ttl_ms, wait_ms, self.max_hold_ms, hold.options, self.renews)
            del process.acquiring[self.id]
            self.cancel()
            self.reply.upstream, self.reply.span = process.upstream, None
            OwnLock.acquire(process, request, self.reply)
        elif self.quiet_grants is not None and not self.quiet_grants.is_over:
            self.quiet_grants.end(self._move_if_current)  # Only an own lock can be released quietly.
        else:
            AdoptedLock.take_over(self)

    def _move_if_current(self) -> None:
        if self.process.held.get((self.name, self.token)) is self:
            AdoptedLock.take_over(self)

    @property
    def can_save(self) -> bool:
        """Whether the lock can be saved, which requires it to be held, queued or held back."""
        return self.hold.lease is not None or self.hold.is_held_back

    def save(self, outlets: list[Outlet], key: int | None) -> SavedOwnLock:
        """Return the state for a reload. ``key`` is the index of the API key, or None for the process's current one."""
        reply = None
        if not self.token:
            reply = SavedReply(outlets.index(self.reply.outlet), self.reply.request_id, self.reply.arrived_ms)
        return SavedOwnLock(
            self.id,
            save_max_hold(self.max_hold_ms),
            self.renews,
            self.last_heartbeat_ms,
            self.reported_until_ms,
            self.hold.save(),
            reply,
            key,
        )

    @staticmethod
    def resume(process: ProcessLocks, upstream: Upstream, saved: SavedOwnLock, outlets: list[Outlet]) -> OwnLock:
        """Rebuild a held, lost or awaited lock from the state that was saved before a reload."""
        hold, saved_reply = saved.hold, saved.reply
        max_hold_ms = load_max_hold(saved.max_hold_ms)
        request = Acquire(saved.id, hold.name, hold.ttl_ms, hold.wait_ms, max_hold_ms, hold.options, saved.renews)
        reply = Reply(NULL_OUTLET, 0, upstream)  # Only an awaited lock still owes its process a response.
        if saved_reply is not None:
            reply.outlet, reply.request_id, reply.arrived_ms = (
                outlets[saved_reply.outlet],
                saved_reply.number,
                saved_reply.arrived_ms,
            )
        core = upstream.core
        lock = OwnLock(
            process, request, reply,
            DelegatedHold(core, hold.name, hold.ttl_ms, hold.wait_ms, hold.options, hold.renews, tokens=0),
        )  # fmt: skip
        if saved_reply is not None:
            upstream.idle_locks.start_acquire(hold.name)  # The count of pending acquires is not saved.
        lock.token, lock.last_heartbeat_ms, lock.reported_until_ms = hold.token, saved.alive_ms, saved.told_ms
        # The flag is not saved. Only a silent process makes the agent stop renewing a lock that should be renewed.
        lock.is_process_silent = saved.renews and not hold.renews
        lock.hold.process = process.process_info
        lock.hold.resume(hold, lock, lock)
        upstream.idle_locks.confirm_with_group(lock.hold)
        if hold.reason:
            lock.lost_at_ms = upstream.core.clock()  # The real time is not saved, so the reason is kept for longer.
        return lock


class _GrantReply(Reply):
    """The response to an acquire whose grant awaits a renewal, and may therefore still fail."""

    __slots__ = ("_acquire_id", "_process")

    def __init__(self, lock: OwnLock) -> None:
        reply = lock.reply
        super().__init__(reply.outlet, reply.request_id, reply.upstream)
        self.arrived_ms, self.trace, self.span = reply.arrived_ms, reply.trace, reply.span
        self._process, self._acquire_id = lock.process, lock.id

    def set_exception(self, exception: BaseException, /) -> None:
        self._process.cancel_grant(self._acquire_id)  # The process gets no token, so it cannot release the lock.
        super().set_exception(exception)
