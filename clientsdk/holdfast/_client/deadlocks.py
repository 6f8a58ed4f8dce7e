"""The client's part of deadlock detection. It reports long waits to its router, and handles the router's notices."""

from __future__ import annotations

import logging
import threading
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

from holdfast._transport.agent.aio import LinkWithAgent, TaskHold
from holdfast._transport.base import Connector
from holdfast.core.agent import AgentCore
from holdfast.core.agent_hold import AgentHold
from holdfast.core.grant import ASKED, HELD, WAITING
from holdfast.core.lock import Hold
from holdfast.errors import Deadlock, InvalidArgument, LockTimeout
from holdfast.protocol.deadlocks import (
    REPORT_BYTES_MAX,
    REPORT_EVERY_MS,
    TASK_CHARS_MAX,
    Wait,
    WaitReport,
    decode_deadlock_notice,
    describe,
)
from holdfast.protocol.frames import Options, encode
from holdfast.protocol.messages import Msg

from .ownership import AnyHold, Core, Holdings, Owner, explain_wait, owner_of

OnDeadlock = Literal["warn", "raise"]

HOLDS_MAX: Final = 1024
"""The largest number of locks that are reported for one wait."""
LOGGED_MAX: Final = 1024
EXPLAIN_AFTER_MS: Final = 10_000
_ENVELOPE_BYTES: Final = 512

_links: Final[weakref.WeakValueDictionary[int, Any]] = weakref.WeakValueDictionary()
"""All transports of this process. A task or thread may hold a lock through one and wait through another."""
_holdings: Final[weakref.WeakValueDictionary[bytes, Holdings]] = weakref.WeakValueDictionary()
"""The latest holdings of each tenant, by signing key. They are shared, because a process may have many clients."""


def check_on_deadlock(on_deadlock: object) -> None:
    if on_deadlock not in ("warn", "raise"):
        raise InvalidArgument(f"on_deadlock must be 'warn' or 'raise', got {on_deadlock!r}")


def register(link: object) -> None:
    """Include the locks of this transport's core in the reports of all clients of the same tenant."""
    _links[id(link)] = link


def _cores() -> list[Core]:
    return [link.core for known in _links.valuerefs() if (link := known()) is not None and not link.core.closed]


def note_own_hold(error: LockTimeout, owner: object, signing_key: bytes) -> None:
    """Say so in the error if the task or thread ``owner`` has waited for a lock that it holds through any client."""
    token = error.holder_token if error.holder_count == 1 else 0
    holds = (
        hold for core in _cores() if core.signing_key == signing_key for hold in _holds_of(core, error.name, token)
    )
    if any(owner_of(hold) is owner for hold in holds):
        error.held_by_caller = True
        error.args = (
            f"{error}; the calling {'thread' if isinstance(owner, threading.Thread) else 'task'} holds it itself",
        )


def _holds_of(core: Core, name: str, token: int) -> Sequence[AnyHold]:
    """Return the holds of a name, or only the one with ``token`` if that is not 0. Another thread may own the core."""
    if isinstance(core, AgentCore):
        return core.holds_of(name, token)
    holds = [
        hold
        for group in core.groups.copy().values()
        for each in ([token] if token else group.held.copy())
        if (lease := group.held.get(each)) is not None
        for hold in lease.holds_of(each)
    ]
    return [hold for hold in holds if isinstance(hold, Hold) and hold.name == name and hold.state is HELD]


def holds_locks() -> bool:
    """Return whether any client of this process holds a lock."""
    return any(core.holds_locks for core in _cores())


def watch_deadlocks(link: Connector, on_deadlock: OnDeadlock) -> None:
    """Make a new transport report its waits."""
    reporter = link.wait_reporter = WaitReporter(link, may_fail=on_deadlock == "raise")
    link.core.on_queued, link.core.on_deadlock = reporter.start, reporter.notified
    link.note_own_hold = note_own_hold
    register(link)
    if isinstance(link, LinkWithAgent):
        reporter.agent, link.agent.on_acquires = link.agent.core, reporter.start
        register(link.agent)


@dataclass
class _Pending:
    """An acquire that was pending at the latest check."""

    id: int
    hold: AnyHold
    number: int
    """The number that distinguishes this acquire from others through the same hold."""
    owner: Owner
    seen_ms: float
    error: Deadlock | None = None

    @property
    def is_waiting(self) -> bool:
        return self.number == _number_of(self.hold)


def _number_of(hold: AnyHold) -> int | None:
    if isinstance(hold, AgentHold):
        return hold.request_id if hold.state is ASKED else None
    return hold.seq if hold.state is WAITING else None


class WaitReporter:
    """Reports the waits of one client. Its timer runs only while acquires are waiting.

    Waits in the agent are also reported through the router transport, so the agent only forwards the reports.
    """

    def __init__(self, link: Connector, *, may_fail: bool) -> None:
        self._link = link
        self._may_fail = may_fail
        self.agent: AgentCore | None = None
        self._pending: dict[tuple[int, int], _Pending] = {}
        self._is_timed = self._is_wanted = self._has_reported = False
        self._holdings: Holdings | None = None
        """The reference that keeps the shared holdings alive while this client has long waits."""
        self._logged: dict[str, None] = {}

    def start(self) -> None:
        """Check the pending acquires once a second, until none is left."""
        self._is_wanted = self._is_timed
        if not self._is_timed and not self._link.core.closing:
            self._is_timed = True
            self._link.core.after(REPORT_EVERY_MS, self._check)

    def raise_if_chosen(self) -> None:
        """Raise :class:`Deadlock` if the calling thread, which waits for the agent, was chosen to fail.

        Another thread cannot cancel that acquire, because the waiting thread might accept the grant at the same time.
        """
        me = threading.current_thread()
        for each in list(self._pending.values()):
            if each.owner is me and each.error is not None and each.is_waiting:
                raise each.error

    def _check(self) -> None:
        core = self._link.core
        self._is_timed = False
        before, self._pending = self._pending, {} if core.closing else self._find_pending()
        if self._pending or self._is_wanted:
            self.start()
        for each in self._pending.values():
            if core.clock() - each.seen_ms >= EXPLAIN_AFTER_MS and (advice := explain_wait(each.hold)):
                self._warn_once(advice, "%s", advice)
        waits = self._describe([each for key, each in self._pending.items() if key in before])
        if waits and not core.connected:
            self._link.start()  # A client that holds its locks through the agent has not needed a router so far.
        elif (waits or self._has_reported) and core.connected and core.finds_deadlocks and not core.closing:
            self._has_reported = bool(waits)
            self._link.send(Msg.WAITS, 0, 0, encode(WaitReport(core.process, waits)))

    def _find_pending(self) -> dict[tuple[int, int], _Pending]:
        core = self._link.core
        holds: list[AnyHold] = [
            hold for group in core.groups.values() for hold in group.tickets.values() if isinstance(hold, Hold)
        ]
        if self.agent is not None and not self.agent.closed:
            holds += self.agent.asked.copy()
        found = {}
        for hold in holds:
            number, owner = _number_of(hold), owner_of(hold)
            if number is not None and owner is not None:
                known = self._pending.get((id(hold), number))
                found[id(hold), number] = known or _Pending(
                    self._link.rng.getrandbits(62) + 1, hold, number, owner, core.clock()
                )
        return found

    def _describe(self, pending: list[_Pending]) -> list[Wait]:
        """Describe the waits that keep a lock from being released. No other wait can be part of a cycle."""
        if not pending:
            self._holdings = None
            return []
        core, key = self._link.core, pending[0].hold.core.signing_key
        holdings = _holdings.get(key)
        if holdings is None or abs(core.clock() - holdings.at_ms) > REPORT_EVERY_MS / 2:
            holdings = _holdings[key] = Holdings(
                [other for other in _cores() if other.signing_key == key], core.clock()
            )
        self._holdings = holdings
        waits, room = [], REPORT_BYTES_MAX - _ENVELOPE_BYTES
        for each in sorted(pending, key=lambda each: each.seen_ms):
            name, options = each.hold.name, each.hold.options or Options()
            holds = holdings.blocked_by(each.owner, each.hold)[-HOLDS_MAX:]
            if not holds or options.steal:
                continue
            task = each.owner.name if isinstance(each.owner, threading.Thread) else each.owner.get_name()
            task = task[:TASK_CHARS_MAX].encode(errors="replace").decode() if core.process else ""
            waited_ms = int(core.clock() - each.seen_ms)
            wait = Wait(each.id, name, int(options.mode), options.permits, waited_ms, task, self._may_fail, holds)
            if (size := len(encode(wait))) <= room and each.is_waiting:
                room -= size
                waits.append(wait)
        return waits

    def _warn_once(self, key: str, text: str, *arguments: object) -> None:
        if key not in self._logged:
            self._logged[key] = None
            if len(self._logged) > LOGGED_MAX:
                del self._logged[next(iter(self._logged))]
            self._link.log(logging.WARNING, text, *arguments)

    def notified(self, body: bytes) -> None:
        """Log a deadlock once, and fail the wait that the router has chosen."""
        notice = decode_deadlock_notice(body)
        found, text = notice.deadlock, describe(notice.deadlock)
        self._warn_once(found.id, "deadlock %s: %s", found.id, text)
        for each in self._pending.values():
            if each.id == notice.victim and each.is_waiting and self._may_fail:
                each.error = Deadlock(each.hold.name, tuple(one.waits_for for one in found.waiters), text)
                if isinstance(each.hold, Hold | TaskHold):
                    each.hold.fail_wait(each.error)
