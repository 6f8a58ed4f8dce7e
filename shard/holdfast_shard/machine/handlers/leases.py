"""The operations that open, extend and end leases, and those that update a hold without ending it."""

from __future__ import annotations

from typing import Final

from holdfast_common.protocol.frames import (
    ENDED_BY_OWNER,
    PROCESS_SEPARATOR,
    SDK_HELD,
    Loss,
    Options,
    Reason,
    Status,
)
from holdfast_common.protocol.levels import (
    ACKNOWLEDGED_LOSSES_LEVEL,
    LOSS_REPORTS_LEVEL,
    PROCESS_INFO_LEVEL,
    RENEWERS_LEVEL,
    SEALED_SESSIONS_LEVEL,
    SESSION_COUNTED_ONCE_LEVEL,
)
from holdfast_common.protocol.limits import (
    INCARNATION_BYTES,
    LEASES_PER_CLIENT_MAX,
    LOCKS_PER_SESSION_MAX,
    RECALLS_LISTED_MAX,
    SESSION_ID_BYTES,
    SETTLE_MS_MAX,
)
from holdfast_common.protocol.session_notes import OWN_PART, later_note, pack_notes, unpack_notes
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import (
    CACHE,
    RESOURCE_HELD,
    RESOURCE_SESSIONS,
    SEEN_BY_RETRY,
    Answer,
    Client,
    DelegatedHold,
    Hold,
    Session,
    Tenant,
)

from .responses import (
    CHANGED,
    DONE,
    HELD_BY_REDIS_KEY,
    NOT_HELD,
    OK,
    RETRY,
    being_revoked,
    changed,
    invalid,
    lease_ended,
    length_error,
    name_error,
    ok,
    refused,
    refused_for_memory,
    ttl_error,
)

CHANGES_PER_MS: Final = 1024
"""The factor between the group clock and the first change number of a part that is opened late. That number is higher
than the change numbers of all earlier parts of the session in this group."""


class Leases:
    """The handlers for OPEN, COUNT, SEAL, KEEPALIVE, END, RENEW and PROCLAIM."""

    __slots__ = ("_lock_table",)

    def __init__(self, lock_table: LockTable) -> None:
        self._lock_table = lock_table

    def open(self, client: Client, lease_number: int, ttl: int, options: Options, uncounted_max: int = 0) -> Answer:
        """Open the session ``options.session`` in this group, as the client's lease number ``lease_number``.

        With a positive ``uncounted_max``, the session counts against its quota in another group. This group then keeps
        at most that many uncounted parts for the tenant.
        """
        lock_table = self._lock_table
        tenant = client.tenant
        if len(options.session) != SESSION_ID_BYTES:
            return invalid(f"a session id has {SESSION_ID_BYTES} bytes")
        refusal = ttl_error(ttl, tenant) or length_error(options, tenant)
        if refusal is not None:
            return refusal
        if lease_number in client.leases or options.session in lock_table.sessions.get(tenant.number, ()):
            return invalid("this session is open already")
        if len(client.leases) >= LEASES_PER_CLIENT_MAX:
            return refused(Status.TOO_MANY_LEASES, LEASES_PER_CLIENT_MAX)
        if tenant.number in lock_table.paused:
            return refused_for_memory(tenant, RESOURCE_SESSIONS)
        is_counted = uncounted_max <= 0 or lock_table.level < SESSION_COUNTED_ONCE_LEVEL
        if is_counted and tenant.sessions >= tenant.sessions_max:
            return self._refuse_session(tenant)
        if not is_counted and self._uncounted_parts(tenant) >= uncounted_max:
            return refused(Status.QUOTA_SESSIONS, tenant.sessions_max)  # A larger share would not help.
        process = ""
        if lock_table.level >= PROCESS_INFO_LEVEL:
            process = client.process or lock_table.caller.partition(PROCESS_SEPARATOR)[2]
        lock_table.open_session(client, lease_number, options.session, ttl, options.metadata, process, is_counted)
        return ok(valid_ms=ttl)

    def _uncounted_parts(self, tenant: Tenant) -> int:
        parts = self._lock_table.sessions.get(tenant.number)
        return 0 if parts is None else len(parts) - tenant.sessions

    def _refuse_session(self, tenant: Tenant) -> Answer:
        """Reject a session for which the tenant's share has no room, and request a larger share."""
        self._lock_table.count_quota_refusal(tenant, RESOURCE_SESSIONS)
        return refused(Status.QUOTA_SESSIONS, tenant.sessions_max)

    def count(self, client: Client, session_id: bytes) -> Answer:
        """Count a session against the tenant's share in this group, unless it already counts here."""
        tenant = client.tenant
        part = self._lock_table.session(tenant, session_id)
        if part is None or part.revoke_reason:
            return lease_ended(client, 0, part)
        if not part.is_counted:
            if tenant.sessions >= tenant.sessions_max:
                return self._refuse_session(tenant)
            self._lock_table.count_session(part)
        return DONE

    def seal(self, client: Client, opener: int, lease_number: int, ttl: int, options: Options) -> Answer:
        """Set a session's incarnation, which distinguishes it from other sessions with the same id, and extend the
        session.

        The session is the one that client ``opener`` opened as ``lease_number``. A note about the part itself means
        that the part is opened late, so it may have had a predecessor.
        """
        session_id = options.session
        if len(session_id) != SESSION_ID_BYTES + INCARNATION_BYTES:
            return invalid(f"session must have {SESSION_ID_BYTES + INCARNATION_BYTES} bytes, got {len(session_id)}")
        part = self._lock_table.session(client.tenant, session_id[:SESSION_ID_BYTES])
        if part is not None and not part.incarnation and part.client.number == opener and part.number == lease_number:
            self._lock_table.before_lease_change(part)
            part.incarnation = session_id[SESSION_ID_BYTES:]
            if OWN_PART in unpack_notes(options.metadata):
                part.change_number = part.last_pruned_change = max(
                    part.change_number, self._lock_table.clock * CHANGES_PER_MS
                )
        return self.merge_notes(client, options, self.keepalive(client, 0, session_id, 0, ttl))

    def merge_notes(self, client: Client, options: Options, answer: Answer) -> Answer:
        """Store the notes of a successful keepalive by session id, and return its response.

        If the part has notes, the detail of the response is [whether any part is excused, the highest noted group].
        """
        part = self._lock_table.session(client.tenant, options.session)
        if part is None or self._lock_table.level < SEALED_SESSIONS_LEVEL or (answer[0] != OK and answer[0] != CHANGED):
            return answer
        if not part.notes and not options.metadata:
            return answer
        notes, added = unpack_notes(part.notes), unpack_notes(options.metadata)
        if added:
            self._lock_table.before_lease_change(part)
            own_note = added.pop(OWN_PART, None)
            if own_note is not None and own_note.holds and own_note.change == part.change_number:
                part.is_announced = True
            for group, note in added.items():
                notes[group] = later_note(note, notes.get(group, note), is_excused=note.is_excused)
            part.notes = pack_notes(notes) if notes else b""
        if not notes:
            return answer
        status, token, valid_ms, _ = answer
        return (status, token, valid_ms, [any(note.is_excused for note in notes.values()), max(notes)])

    def keepalive(self, client: Client, lease_number: int, session_id: bytes, known_change: int, ttl: int) -> Answer:
        """Extend a lease, identified by ``session_id`` or, if that is empty, by ``lease_number``.

        The status is ``CHANGED`` if the lease's change number differs from ``known_change``.
        """
        lease = self._lock_table.session(client.tenant, session_id) if session_id else client.leases.get(lease_number)
        if lease is None or lease.end_reason or lease.revoke_reason:
            return lease_ended(client, lease_number, lease)
        refusal = ttl_error(ttl, client.tenant)
        if refusal is not None:
            if refusal[0] != Status.QUOTA_TTL:
                return refusal
            # A lowered TTL quota must not end existing leases, so extend this one by the new maximum.
            ttl = client.tenant.ttl_max
        item = lease.sole_item
        if isinstance(item, Hold):
            # A revoked hold must end at the deadline that its holder was given, so do not extend its plain lease.
            if item.revocation is not None:
                return changed(valid_ms=lease.deadline - self._lock_table.clock)
            if item.mode == CACHE:
                return invalid("a cached 'not held' is not extended")
            if isinstance(item, DelegatedHold) and item.recall_deadline:
                # The client may have missed the recall event. CHANGED makes it read the state of its hold.
                return changed(valid_ms=lease.deadline - self._lock_table.clock)
            if item.renewer is not None:
                self._lock_table.before_lease_change(lease)
                item.renewer = None
        self._lock_table.extend(lease, ttl)
        if isinstance(lease, Session) and self._lock_table.level >= ACKNOWLEDGED_LOSSES_LEVEL:
            self._lock_table.acknowledge_losses(lease, known_change)
        valid_ms = lease.deadline - self._lock_table.clock
        return ok(valid_ms=valid_ms) if known_change == lease.change_number else changed(valid_ms=valid_ms)

    def confirm_delegations(self, client: Client) -> Answer:
        """List the client's delegated holds that have been recalled, which confirms all its others.

        An agent may grant a delegated lock for only ``SETTLE_MS_MAX`` after a confirmation, so confirming each hold
        separately would cost a write for every idle lock.

        The detail is [the tenant's held locks, its quota share, the lease numbers of the recalled holds]. The status is
        ``CHANGED`` if there are too many to list.
        """
        recalled = client.recalled_leases or set()
        if len(recalled) > RECALLS_LISTED_MAX:
            return changed()
        return ok(valid_ms=SETTLE_MS_MAX, detail=[client.tenant.held, client.tenant.held_max, sorted(recalled)])

    def end(self, client: Client, lease_number: int, options: Options, loss: Loss | None) -> Answer:
        """End the client's own lease, or end the session ``options.session`` regardless of which client opened it.

        The holds of the client's own session count as lost if it reports a ``loss``. Those of a session that is named
        by its id do, unless ``options.mode`` is ``ENDED_BY_OWNER``.
        """
        lock_table = self._lock_table
        if not options.session:
            lease = client.leases.get(lease_number)
            if lease is None or lease.end_reason:
                return lease_ended(client, lease_number, lease)
            if type(lease.sole_item) is not Hold or not lease.sole_item.flags & SEEN_BY_RETRY:
                lock_table.end_lease(lease, Reason.RELEASED)
            if loss is not None and isinstance(lease, Session) and not lease.revoke_reason:
                lease.revoke_reason, lease.text = loss
            return DONE
        refusal = length_error(options, client.tenant)
        if refusal is not None:
            return refusal
        session = lock_table.session(client.tenant, options.session)
        if session is None:
            return lease_ended(client, 0, None)
        if options.now:
            lock_table.end_lease(session, Reason.SESSION_ENDED, options.reason)
            if options.mode == ENDED_BY_OWNER and lock_table.level >= LOSS_REPORTS_LEVEL and not session.revoke_reason:
                session.end_reason = int(Reason.RELEASED)
        elif not session.revoke_reason:
            lock_table.revoke_session(session, Reason.SESSION_ENDED, options.reason)
        return DONE

    def renew(self, client: Client, slot: int, name: str, token: int, ttl: int, session_id: bytes) -> Answer:
        """Extend the plain lease of the hold with this token, or hand the hold over to the session ``session_id``.

        Any client of the tenant may do this.
        """
        lock_table = self._lock_table
        refusal = None if session_id else ttl_error(ttl, client.tenant)
        if refusal is not None:
            if refusal[0] != Status.QUOTA_TTL:
                return refusal
            # A lowered TTL quota must not end existing leases, so extend this one by the new maximum.
            ttl = client.tenant.ttl_max
        lock = lock_table.find(client.tenant, slot, name)
        if lock is None:
            return name_error(name) or NOT_HELD
        hold = lock.find_hold(token)
        if hold is None:
            return NOT_HELD
        if lock_table.has_ended(hold):
            lock_table.free_ended_hold(hold)
            return NOT_HELD
        lease = hold.lease
        if hold.key_type:
            return HELD_BY_REDIS_KEY
        if hold.mode == CACHE:
            return invalid("a cached 'not held' is neither extended nor handed over")
        if isinstance(hold, DelegatedHold) and hold.revocation is None:
            lock_table.recall(hold)
            return RETRY
        if session_id:
            return self._hand_over(client, hold, session_id)
        if lease.session:
            return invalid("a session holds it: keep the session alive instead")
        if hold.revocation is not None:
            return being_revoked(hold.revocation, lock_table.clock)
        if lock_table.level >= RENEWERS_LEVEL:
            lock_table.before_lock_change(lock)
            lock_table.note_renewer(hold, client)
        lock_table.extend(lease, ttl)
        return ok(token=token, valid_ms=lease.deadline - lock_table.clock)

    def _hand_over(self, client: Client, hold: Hold, session_id: bytes) -> Answer:
        """Move a hold from its own lease into a session.

        The response's detail is True if another group has already recorded that the session holds locks here.
        """
        lock_table = self._lock_table
        session = lock_table.session(client.tenant, session_id)
        if session is None or session.revoke_reason:
            return lease_ended(client, 0, session)
        in_session = hold.lease is session
        if hold.lease.session and not in_session:
            return invalid("another session holds it")
        if hold.flags & SDK_HELD and not in_session and hold.lease.client is not client:
            return invalid("an SDK's lock object holds it")
        if hold.revocation is not None:
            return being_revoked(hold.revocation, lock_table.clock)
        if not in_session:
            if session.size() >= LOCKS_PER_SESSION_MAX:
                return refused(Status.TOO_MANY_LOCKS, LOCKS_PER_SESSION_MAX)
            was_empty = not session.held
            lock_table.hand_over(hold, session)
            if was_empty:
                session.is_announced = False
        return ok(
            token=hold.token,
            valid_ms=session.deadline - lock_table.clock,
            detail=True if session.is_announced else None,
        )

    def set_metadata(self, client: Client, slot: int, name: str, token: int, options: Options) -> Answer:
        """Change the metadata of the hold with this token."""
        lock_table = self._lock_table
        refusal = name_error(name) or length_error(options, client.tenant)
        if refusal is not None:
            return refusal
        lock = lock_table.find(client.tenant, slot, name)
        hold = None if lock is None else lock.find_hold(token)
        if hold is None or hold.mode == CACHE or lock_table.has_ended(hold):
            return NOT_HELD
        if hold.key_type:
            return HELD_BY_REDIS_KEY
        if hold.revocation is not None or hold.lease.revoke_reason:
            return NOT_HELD
        if isinstance(hold, DelegatedHold):
            lock_table.recall(hold)
            return RETRY
        if len(options.metadata) > len(hold.metadata) and client.tenant.number in lock_table.paused:
            return refused_for_memory(client.tenant, RESOURCE_HELD)
        lock_table.before_lock_change(hold.lock)
        hold.metadata = options.metadata
        lock_table.notify_changed(hold.lock)
        return DONE
