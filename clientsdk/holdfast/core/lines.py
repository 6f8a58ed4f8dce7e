"""Keeps a client's waiting acquires in order while the quotas ``waiters`` and ``waiters_per_lock`` have no room.

The acquires of one name form a *line*, which sends them in *flights*, one at a time. Once a quota has refused one of
them, the line sends an acquire only for each place that the client itself has vacated. Places that other clients vacate
are found by *probes*, whose frequency does not depend on the number of lines (``docs/internals/sdk.md``, Full queues).
"""

from __future__ import annotations

from collections import OrderedDict, deque
from functools import partial
from itertools import filterfalse, islice
from math import inf
from operator import attrgetter
from typing import Final

from holdfast.errors import HoldfastError, QuotaExceeded

from .lease import AbstractHold
from .runtime import Runtime

FLIGHT_MAX: Final = 128
"""The number of a line's acquires that may await a response, and so the most that a full queue refuses at once."""
PROBE_PAUSE_MS_MIN: Final = 30.0
"""The first pause between probes. It is short because a group's share of ``waiters`` may be about to grow."""
PROBE_PAUSE_MS_MAX: Final = 2000.0
RETRY_PAUSE_MS_MIN: Final = 250.0
"""The time after a line's refusal from which a caller that arrives or gives up makes the line try again."""
SPARE_DIVISOR: Final = 8
"""After a refusal, a line leaves ``1 / SPARE_DIVISOR`` of its places to other clients, which could otherwise starve."""


class LineHold(AbstractHold):
    """The part of :class:`holdfast.core.lock.Hold` that a line uses."""

    __slots__ = ("line_key", "place")

    line_key: str
    """The key of the acquire's line, or an empty string if it is in none."""
    place: int
    """A number that gives the order in which the client's acquires have entered their lines."""

    @property
    def is_queued(self) -> bool:
        raise NotImplementedError

    def send_from_line(self) -> None:
        """Send the acquire, whose turn has come."""
        raise NotImplementedError

    def on_outage(self, group: int, error: HoldfastError) -> None:
        """Fail a held-back acquire if it is for this group, and its wait does not cover an outage."""
        raise NotImplementedError

    def cancel_or_release(self) -> None:
        raise NotImplementedError


class _Line:
    """The acquires of one name, from their call until they leave the group's queue."""

    def __init__(self, key: str) -> None:
        self.key = key
        self.unqueued: OrderedDict[LineHold, None] = OrderedDict()
        """The acquires that the group has not accepted yet, oldest first."""
        self.flight: set[LineHold] = set()
        """Those of them that have been sent. The others are *held back*."""
        self.tickets: set[LineHold] = set()
        self.backlog: _Backlog | None = None
        self.refused_ms = 0.0
        self.is_probing = False
        self.has_moved = False
        """Whether an acquire has been queued since the line's last refusal or turn to probe."""


class _Backlog:
    """The lines that wait for the same room: in one lock's queue, or in one group's share of ``waiters``."""

    def __init__(self, key: str | int, error: QuotaExceeded) -> None:
        self.key = key
        self.error = error
        self.lines: OrderedDict[_Line, None] = OrderedDict()
        self.room = 0
        """The number of acquires that may be sent."""
        self.is_growing = False
        """Whether a probe has been sent since the last refusal. Each accepted acquire then makes room for two."""


class Lines:
    """The lines of one client."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._sole: dict[str, LineHold] = {}
        """The acquires that are alone with their key and were not refused. Most are, and so they need no line."""
        self._lines: dict[str, _Line] = {}
        self._backlogs: dict[str | int, _Backlog] = {}
        """The backlogs, by line key for ``waiters_per_lock`` and by group number for ``waiters``."""
        self._places = 0
        self._due_lines: dict[_Line, None] = {}
        self._due_backlogs: dict[_Backlog, None] = {}
        self._resumed: list[LineHold] = []
        self.is_due = False
        """Whether :meth:`send_due` may have something to send."""
        self._turns: deque[_Line] = deque()
        """The lines that have yet to probe in this round."""
        self._probe_ms = inf
        """The time of the next probes."""
        self.heard_ms = 0.0
        """The time at which a group has last refused or accepted an acquire of a line."""
        self._outages_ms: dict[int, float] = {}
        """The time at which the held-back acquires were last notified of an outage, by group."""

    def held_back(self) -> list[LineHold]:
        lines = self._lines.values()
        return [*self._resumed, *(hold for line in lines for hold in line.unqueued if hold not in line.flight)]

    def is_delaying(self, key: str) -> bool:
        line = self._lines.get(key)
        return line is not None and len(line.unqueued) > len(line.flight)

    def is_held_back(self, hold: LineHold) -> bool:
        line = self._lines.get(hold.line_key)
        return line is not None and hold in line.unqueued and hold not in line.flight

    def refusal_of(self, hold: LineHold) -> QuotaExceeded | None:
        """Return the error of the quota that keeps this acquire out of the queue, if one does."""
        line = self._lines.get(hold.line_key)
        return line.backlog.error if line is not None and line.backlog is not None and hold in line.unqueued else None

    # The steps of an acquire.

    def enter(self, hold: LineHold, key: str) -> bool:
        """Put the acquire at the end of its line unless it is in the line already. Return whether it may be sent."""
        if hold.line_key:
            return not self.is_held_back(hold)
        if self.is_due:
            self.send_due()  # The newcomer must not take a place that has just been vacated.
        self._places += 1
        hold.line_key, hold.place = key, self._places
        if key not in self._lines and self._sole.setdefault(key, hold) is hold:
            return True
        line = self._line(key)
        may_send = line.backlog is None and len(line.unqueued) == len(line.flight) < FLIGHT_MAX
        line.unqueued[hold] = None
        if may_send:
            line.flight.add(hold)
        elif self._may_be_free(line):
            self._due_lines[line] = None
            self._send_soon()
        return may_send

    def _may_be_free(self, line: _Line) -> bool:
        """Return whether a refused line's lock may have become free. Among many lines, its next probe is far away."""
        is_idle = line.backlog is not None and not line.flight and not line.tickets
        return is_idle and self._runtime.clock() >= line.refused_ms + RETRY_PAUSE_MS_MIN

    def try_last(self, hold: LineHold) -> bool:
        """Return whether a refused acquire whose wait is over gets a last attempt, which the caller must send."""
        line = self._lines[hold.line_key]
        if next(iter(line.unqueued)) is not hold or not self._may_be_free(line):
            return False
        line.flight.add(hold)
        return True

    def resume(self, hold: LineHold) -> None:
        """Restore an acquire that was held back before a reload. All of them enter again, ordered by their places."""
        self._resumed.append(hold)
        self._send_soon()

    def resume_ticket(self, hold: LineHold, key: str) -> None:
        hold.line_key = key
        if key in self._lines or self._sole.setdefault(key, hold) is not hold:
            self._line(key).tickets.add(hold)

    def _line(self, key: str) -> _Line:
        line = self._lines.get(key)
        if line is None:
            line = self._lines[key] = _Line(key)
            first = self._sole.pop(key)
            if first.is_queued:
                line.tickets.add(first)
            else:
                line.unqueued[first] = None
                line.flight.add(first)
        return line

    def accept(self, hold: LineHold, is_queued: bool) -> bool:
        """Record that the group has queued or granted the acquire.

        Return False if it has overtaken one that was refused or postponed. It is then held back, and must be cancelled.
        """
        line = self._lines.get(hold.line_key)
        if line is None:
            if not is_queued:
                del self._sole[hold.line_key]
                hold.line_key = ""
            return True
        backlog, self.heard_ms = line.backlog, self._runtime.now_ms
        older = next(iter(line.unqueued))
        line.flight.remove(hold)
        if older is hold:
            del line.unqueued[hold]
            if is_queued:
                line.tickets.add(hold)
                line.has_moved = True
            else:
                hold.line_key = ""
        if backlog is not None:
            backlog.lines.move_to_end(line)
            backlog.room += 2 if backlog.is_growing else int(older is not hold or not is_queued)
        was_probing, line.is_probing = line.is_probing, False
        self._update(line)
        if was_probing:
            self._probe_next()
            self._probe_next()
        return older is hold

    def refuse(self, hold: LineHold, key: str, group: int, error: QuotaExceeded, is_urgent: bool) -> None:
        """Hold back an acquire that ``error`` has refused. With ``is_urgent``, it goes to the front of its line."""
        self.enter(hold, key)
        line = self._line(key)
        line.flight.discard(hold)
        line.is_probing = line.has_moved = False
        line.refused_ms = self.heard_ms = self._runtime.now_ms
        if is_urgent:
            line.unqueued.move_to_end(hold, last=False)
        is_share = error.which == "waiters"
        backlog = self._backlogs.get(group if is_share else key)
        if backlog is None:
            if is_share or not self._backlogs:
                self._set_timer(PROBE_PAUSE_MS_MIN)
            backlog = _Backlog(group if is_share else key, error)
            self._backlogs[backlog.key] = backlog
        if line.backlog is not backlog:
            self._leave_backlog(line)
            line.backlog, backlog.lines[line] = backlog, None
        backlog.error, backlog.room, backlog.is_growing = error, -(len(line.tickets) // SPARE_DIVISOR), False

    def leave(self, hold: LineHold, group: int) -> None:
        """Remove an acquire that has ended or left the group's queue, and pass on the place that it had."""
        key, hold.line_key = hold.line_key, ""
        line = self._lines.get(key)
        if line is None:
            del self._sole[key]
        if line is None or hold in line.tickets or hold in line.flight:
            for backlog in (self._backlogs.get(key), self._backlogs.get(group)):
                if backlog is not None:
                    backlog.room += 1
                    self._due_backlogs[backlog] = None
                    self._send_soon()
        if line is not None:
            line.unqueued.pop(hold, None)
            line.flight.discard(hold)
            line.tickets.discard(hold)
            self._update(line)

    def on_release(self, name: str) -> None:
        """Try the next acquire of a lock that the client is releasing, unless one is queued for it."""
        line = self._lines.get(name)
        if line is not None and line.backlog is not None and not line.tickets:
            self._due_lines[line] = None
            self._send_soon()

    def on_outage(self, group: int, error: HoldfastError) -> None:
        """Pass the failure of a sent acquire on to the held-back ones, which would otherwise fail flight by flight."""
        now_ms = self._runtime.clock()
        if group not in self._outages_ms or now_ms >= self._outages_ms[group] + self._runtime.timeout_ms / 2:
            self._outages_ms[group] = now_ms
            for hold in self.held_back():
                hold.on_outage(group, error)

    def _update(self, line: _Line) -> None:
        """Forget a line that is no longer needed, or schedule its next flight."""
        if not line.unqueued:
            self._leave_backlog(line)
            if not line.tickets:
                del self._lines[line.key]
        elif not line.flight:
            if line.backlog is None:
                self._due_lines[line] = None
            else:
                self._due_backlogs[line.backlog] = None
            self._send_soon()

    def _leave_backlog(self, line: _Line) -> None:
        backlog, line.backlog = line.backlog, None
        if backlog is not None:
            del backlog.lines[line]
            if not backlog.lines:
                del self._backlogs[backlog.key]
            elif backlog.room > 0:
                self._due_backlogs[backlog] = None
                self._send_soon()

    # Sending. It waits for the next flush, so that an acquire follows the CANCEL or RELEASE that makes room for it.

    def _send_soon(self) -> None:
        self.is_due = True
        if self._runtime.connected:
            self._runtime.flush_soon()
        else:
            self._runtime.wake(self._runtime.now_ms)

    def send_due(self) -> None:
        self.is_due = False
        resumed, self._resumed = self._resumed, []
        backlogs, self._due_backlogs = self._due_backlogs, {}
        lines, self._due_lines = self._due_lines, {}
        for backlog in backlogs:
            idle = filterfalse(attrgetter("flight"), backlog.lines)  # mypyc would evaluate a generator at once.
            ready = list(islice(idle, max(backlog.room, 0)))
            for index, line in enumerate(ready):
                count = self._send(line, max(backlog.room // (len(ready) - index), 1))
                backlog.room -= count
        for line in lines:
            self._send(line, FLIGHT_MAX if line.backlog is None else 1)
        for hold in sorted(resumed, key=lambda hold: hold.place):
            hold.send_from_line()

    def _send(self, line: _Line, count: int) -> int:
        """Send the line's oldest acquires unless it has a flight, which they could overtake. Return their number."""
        holds = [] if line.flight else list(islice(line.unqueued, min(count, FLIGHT_MAX)))
        line.flight.update(holds)
        for hold in holds:
            hold.send_from_line()
        return len(holds)

    # Probing.

    def _set_timer(self, pause_ms: float) -> None:
        """Schedule the next probes, unless they come sooner anyway."""
        now_ms, delay_ms = self._runtime.clock(), pause_ms * self._runtime.rng.uniform(1.0, 1.25)
        if now_ms + delay_ms < self._probe_ms:
            self._probe_ms = now_ms + delay_ms
            self._runtime.after(delay_ms, partial(self._on_timer, self._probe_ms, pause_ms))

    def _on_timer(self, due_ms: float, pause_ms: float) -> None:
        """Probe with the oldest line of each group, and with one more line in turn, whose lock may be free by now."""
        if due_ms != self._probe_ms:
            return
        self._probe_ms = inf
        if not self._backlogs:
            self._turns.clear()
            return
        oldest = [next(iter(backlog.lines)) for key, backlog in self._backlogs.items() if isinstance(key, int)]
        for line in oldest:
            self._probe(line)
        self._probe_next()
        self._set_timer(min(2 * pause_ms, PROBE_PAUSE_MS_MAX))

    def _probe_next(self) -> None:
        while self._backlogs:
            if not self._turns:
                self._turns.extend(line for backlog in self._backlogs.values() for line in backlog.lines)
            line = self._turns.popleft()
            if line.backlog is not None:
                self._probe(line)
                return

    def _probe(self, line: _Line) -> None:
        has_moved, line.has_moved = line.has_moved, False
        if line.backlog is not None and not (has_moved or line.flight):
            line.is_probing = line.backlog.is_growing = True
            line.backlog.room = max(line.backlog.room, 0)
            self._due_lines[line] = None
            self._send_soon()
