"""The client's part of deadlock detection. It reports long waits to its router, and handles the router's notices."""

from __future__ import annotations

import asyncio
import logging
import threading
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

from holdfast._transport.agent.aio import TaskHold, TransportWithAgent
from holdfast._transport.base import Transport
from holdfast.core.agent.client import AgentCore
from holdfast.core.agent.hold import AgentHold
from holdfast.core.base_hold import ACQUIRING, HELD, WAITING
from holdfast.core.lock import Hold
from holdfast.errors import Deadlock, InvalidArgument, LockTimeout
from holdfast_common.protocol.deadlocks import (
    REPORT_BYTES_MAX,
    REPORT_EVERY_MS,
    TASK_CHARS_MAX,
    DeadlockInfo,
    Wait,
    WaitReport,
    decode_deadlock_notice,
    describe,
)
from holdfast_common.protocol.frames import Mode, Options, encode
from holdfast_common.protocol.messages import Msg

from .enclosing import enclosing_grants, is_enclosed
from .ownership.holdings import AnyHold, Core, Holdings, TaskOrThread, explain_wait, likely_tokens, owner_of

OnDeadlock = Literal["warn", "raise"]

HOLDS_MAX: Final = 1024
"""The largest number of locks that are reported for one wait."""
ENCLOSED_WAITS_MAX: Final = 32
"""The number of a client's oldest waits that are reported with the locks of enclosing commands. Reporting all waits of
a busy program would use up its tenant's room at the router."""
OMITTED_MAX: Final = 16
"""A report counts as full when this many waits have not fitted into it."""
LOGGED_MAX: Final = 1024
EXPLAIN_AFTER_MS: Final = 10_000
_ENVELOPE_BYTES: Final = 512
_DEADLOCK_WARNING: Final = "deadlock %s: %s%s"
_WAIT_WARNING: Final = "long wait: %s"
_NESTING_ADVICE: Final = "; to nest blocks on one name, create both locks with reentrant=True"

_transports: Final[weakref.WeakValueDictionary[int, Any]] = weakref.WeakValueDictionary()
"""All transports of this process (lock-free). A caller may hold a lock through one and wait through another."""
_holdings: Final[weakref.WeakValueDictionary[bytes, Holdings]] = weakref.WeakValueDictionary()
"""The latest holdings of each tenant, by signing key (lock-free). The clients of a process share them."""


class HangHandler(logging.NullHandler):
    """Prints the warnings about waits that will not end, if the program has no log handler, and drops other records."""

    def handle(self, record: logging.LogRecord) -> bool:
        if record.msg not in (_DEADLOCK_WARNING, _WAIT_WARNING) or logging.lastResort is None:
            return False
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None:
            if not all(isinstance(handler, logging.NullHandler) for handler in logger.handlers):
                return False
            logger = logger.parent if logger.propagate else None
        return bool(logging.lastResort.handle(record))


def check_on_deadlock(on_deadlock: object) -> None:
    if on_deadlock not in ("warn", "raise"):
        raise InvalidArgument(f"on_deadlock must be 'warn' or 'raise', got {on_deadlock!r}")


def register(transport: object) -> None:
    """Include the locks of this transport's core in the reports of all clients of the same tenant."""
    _transports[id(transport)] = transport


def _cores() -> list[Core]:
    return [
        transport.core
        for ref in _transports.valuerefs()
        if (transport := ref()) is not None and not transport.core.closed
    ]


def note_own_hold(error: LockTimeout, owner: object, signing_key: bytes) -> None:
    """Say so in the error if the task or thread ``owner`` has waited for a lock that it holds through any client."""
    holds = (
        hold
        for core in _cores()
        if core.signing_key == signing_key
        for token in ([error.holder_token] if error.holder_count == 1 else likely_tokens(core, error.name, owner))
        for hold in _holds_of(core, error.name, token)
    )
    if any(owner_of(hold) is owner for hold in holds):
        error.held_by_caller = True
        error.args = (f"{error}; the calling {'task' if asyncio.isfuture(owner) else 'thread'} holds it itself",)


def _holds_of(core: Core, name: str, token: int) -> Sequence[AnyHold]:
    """Return the holds of a name that have ``token``. Another thread may own the core."""
    if isinstance(core, AgentCore):
        return core.holds_of(name, token)
    holds = [
        hold
        for group in core.groups.copy().values()
        if (lease := group.leases_by_token.get(token)) is not None
        for hold in lease.holds_of(token)
    ]
    return [hold for hold in holds if isinstance(hold, Hold) and hold.name == name and hold.state is HELD]


def may_keep_locks() -> bool:
    """Return whether a wait could keep a lock held: one of this process, or of a command that it runs under."""
    return is_enclosed() or any(core.holds_locks for core in _cores())


def watch_deadlocks(transport: Transport, on_deadlock: OnDeadlock) -> None:
    """Make a new transport report its waits."""
    reporter = transport.wait_reporter = WaitReporter(transport, may_fail=on_deadlock == "raise")
    transport.core.on_queued, transport.core.on_deadlock = reporter.start, reporter.on_notice
    transport.note_own_hold = note_own_hold
    register(transport)
    if isinstance(transport, TransportWithAgent):
        reporter.agent, transport.agent.on_period_start = transport.agent.core, reporter.start
        register(transport.agent)


@dataclass
class _PendingAcquire:
    """An acquire that was pending at the latest check."""

    id: int
    hold: AnyHold
    acquire_id: int
    """The number that distinguishes this acquire from others through the same hold."""
    owner: TaskOrThread
    first_seen_ms: float
    error: Deadlock | None = None

    @property
    def is_waiting(self) -> bool:
        return self.acquire_id == _acquire_id_of(self.hold)


def _acquire_id_of(hold: AnyHold) -> int | None:
    if isinstance(hold, AgentHold):
        return hold.request_id if hold.state is ACQUIRING else None
    if hold.state is WAITING:
        return hold.seq
    return -hold.place if hold.is_held_back else None


class WaitReporter:
    """Reports the waits of one client. Its timer runs only while acquires are waiting.

    Waits in the agent are also reported through the router transport, so the agent only forwards the reports.
    """

    def __init__(self, transport: Transport, *, may_fail: bool) -> None:
        self._transport = transport
        self._raises_on_deadlock = may_fail
        self.agent: AgentCore | None = None
        self._pending: dict[tuple[int, int], _PendingAcquire] = {}
        self._victims: list[_PendingAcquire] = []
        """The pending acquires that must fail."""
        self._is_check_scheduled = self._needs_recheck = self._has_reported = False
        self._holdings: Holdings | None = None
        """The reference that keeps the shared holdings alive while this client has long waits."""
        self._logged: dict[str, None] = {}

    def start(self) -> None:
        """Check the pending acquires once a second, until none is left."""
        self._needs_recheck = self._is_check_scheduled
        if not self._is_check_scheduled and not self._transport.core.closing:
            self._is_check_scheduled = True
            self._transport.core.after(REPORT_EVERY_MS, self._check)

    @property
    def is_running(self) -> bool:
        return self._is_check_scheduled

    def raise_if_victim(self) -> None:
        """Raise :class:`Deadlock` if the calling thread, which waits for the agent, was chosen to fail.

        Another thread cannot cancel that acquire, because the waiting thread might accept the grant at the same time.
        """
        thread = threading.current_thread()
        for acquire in self._victims:
            if acquire.owner is thread and acquire.error is not None and acquire.is_waiting:
                raise acquire.error

    def _check(self) -> None:
        """Report the acquires that have waited since the previous check to the router, for deadlock detection."""
        core = self._transport.core
        self._is_check_scheduled = False
        previous, self._pending = self._pending, {} if core.closing else self._find_pending()
        self._victims = [acquire for acquire in self._victims if acquire.is_waiting]
        if self._pending or self._needs_recheck:
            self.start()
        for acquire in self._pending.values():
            if core.clock() - acquire.first_seen_ms >= EXPLAIN_AFTER_MS and (advice := explain_wait(acquire.hold)):
                self._warn_once(advice, _WAIT_WARNING, advice)
        waits = self._describe([acquire for key, acquire in self._pending.items() if key in previous])
        if waits and not core.connected:
            self._transport.start()  # A client that holds its locks through the agent has not needed a router so far.
        elif (waits or self._has_reported) and core.connected and core.finds_deadlocks and not core.closing:
            self._has_reported = bool(waits)
            self._transport.send(Msg.WAITS, 0, 0, encode(WaitReport(core.process, waits)))

    def _find_pending(self) -> dict[tuple[int, int], _PendingAcquire]:
        core = self._transport.core
        queued = [hold for group in core.groups.values() for hold in group.tickets.values()]
        holds: list[AnyHold] = [hold for hold in (*queued, *core.lines.held_back()) if isinstance(hold, Hold)]
        if self.agent is not None and not self.agent.closed:
            holds += self.agent.acquiring.copy()
        pending = {}
        for hold in holds:
            acquire_id, owner = _acquire_id_of(hold), owner_of(hold)
            if acquire_id is not None and owner is not None:
                known = self._pending.get((id(hold), acquire_id))
                pending[id(hold), acquire_id] = known or _PendingAcquire(
                    self._transport.rng.getrandbits(62) + 1, hold, acquire_id, owner, core.clock()
                )
        return pending

    def _describe(self, pending: list[_PendingAcquire]) -> list[Wait]:
        """Describe the waits that keep a lock from being released. No other wait can be part of a cycle."""
        if not pending:
            self._holdings = None
            return []
        core, key = self._transport.core, pending[0].hold.core.signing_key
        holdings = _holdings.get(key)
        if holdings is None or abs(core.clock() - holdings.at_ms) > REPORT_EVERY_MS / 2:
            holdings = _holdings[key] = Holdings(
                [other for other in _cores() if other.signing_key == key], core.clock()
            )
        self._holdings = holdings
        waits, free_bytes, omitted = [], REPORT_BYTES_MAX - _ENVELOPE_BYTES, 0
        grants = [(grant.name, grant.token) for grant in enclosing_grants(pending[0].hold.core.tenant, key)]
        for position, acquire in enumerate(sorted(pending, key=lambda acquire: acquire.first_seen_ms)):
            name, options = acquire.hold.name, acquire.hold.options or Options()
            holds = holdings.blocked_by(acquire.owner, acquire.hold)[-HOLDS_MAX:]
            enclosing = grants if position < ENCLOSED_WAITS_MAX else []
            if not (holds or enclosing) or options.steal:
                continue
            task = acquire.owner.get_name() if asyncio.isfuture(acquire.owner) else acquire.owner.name
            task = task[:TASK_CHARS_MAX].encode(errors="replace").decode() if core.process else ""
            waited_ms = int(core.clock() - acquire.first_seen_ms)
            wait = Wait(
                id=acquire.id,
                name=name,
                mode=int(options.mode),
                permits=options.permits,
                waited_ms=waited_ms,
                task=task,
                may_fail=self._raises_on_deadlock,
                holds=holds,
                enclosing=enclosing,
            )
            if (size := len(encode(wait))) <= free_bytes and acquire.is_waiting:
                free_bytes -= size
                waits.append(wait)
            elif size > free_bytes and (omitted := omitted + 1) == OMITTED_MAX:
                break
        return waits

    def _warn_once(self, key: str, text: str, *arguments: object) -> None:
        if key not in self._logged:
            self._logged[key] = None
            if len(self._logged) > LOGGED_MAX:
                del self._logged[next(iter(self._logged))]
            self._transport.log(logging.WARNING, text, *arguments)

    def _is_nested(self, deadlock: DeadlockInfo) -> bool:
        """Return whether the cycle is one task or thread that waits for a lock of its own, not of a command."""
        if len(deadlock.waiters) != 1 or deadlock.omitted or self._holdings is None:
            return False
        name = deadlock.waiters[0].waits_for
        return any(
            held == name
            for acquire in self._pending.values()
            if acquire.hold.name == name and (acquire.hold.options or Options()).mode != Mode.PERMITS
            for held, _ in self._holdings.blocked_by(acquire.owner, acquire.hold)
        )

    def on_notice(self, body: bytes) -> None:
        """Log a deadlock once, and fail the wait that the router has chosen."""
        notice = decode_deadlock_notice(body)
        deadlock, text = notice.deadlock, describe(notice.deadlock)
        if any(waiter.failed for waiter in deadlock.waiters):  # An error ends this one, so it is an ordinary record.
            self._warn_once(deadlock.id, "deadlock %s: %s", deadlock.id, text)
        else:
            advice = _NESTING_ADVICE if self._is_nested(deadlock) else ""
            self._warn_once(deadlock.id, _DEADLOCK_WARNING, deadlock.id, text, advice)
        for acquire in self._pending.values():
            if acquire.id == notice.victim and acquire.is_waiting and self._raises_on_deadlock:
                acquire.error = Deadlock(acquire.hold.name, tuple(one.waits_for for one in deadlock.waiters), text)
                self._victims = [*self._victims, acquire]
                if isinstance(acquire.hold, Hold | TaskHold):
                    acquire.hold.fail_wait(acquire.error)
