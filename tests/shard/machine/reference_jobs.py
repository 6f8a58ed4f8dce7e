"""The reference model's records of jobs (``docs/internals/locks.md``, Jobs and queues)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from holdfast_common.protocol.frames import MarkKind, Mode, Reason
from holdfast_common.protocol.limits import MARK_TTL_MS_MAX, TOKEN_MAX
from holdfast_common.protocol.recipes import RunOutcome
from tests.shard.machine.reference_rows import Hold, Name

if TYPE_CHECKING:
    from tests.shard.machine.reference_book import Book

FIVE_MINUTES_MS = 300_000
THIRTY_DAYS_MS = 30 * 24 * 3_600_000


@dataclass(slots=True)
class Record:
    period: int
    started: int
    ended: int | None = None
    outcome: int = RunOutcome.UNKNOWN
    token: int = 0
    silence_means: int = RunOutcome.UNKNOWN
    window: int = 0
    """The window of the last run that has ended."""
    run_started: int | None = None
    run_window: int = 0
    """The start and the window of the run that has ``token``, from level 11 on."""


class Jobs:
    def __init__(self, book: Book) -> None:
        self._book = book
        self.records: dict[Name, Record] = {}
        self.lapsed: dict[Name, int] = {}
        """The jobs without a window mark, each with the time at which it is forgotten."""

    def names(self, tenant: int) -> list[Name]:
        windows = [mark.name for mark in self._book.marks if mark.kind == MarkKind.WINDOW]
        return sorted(name for name in (*windows, *self.lapsed) if name[0] == tenant)

    def forget(self, name: Name) -> bool:
        """Forget a job, and return whether it had lapsed."""
        self.records.pop(name, None)
        return self.lapsed.pop(name, None) is not None

    def expire(self) -> None:
        """Let the jobs lapse whose window marks are about to be removed."""
        book = self._book
        for mark in book.marks:
            if mark.kind == MarkKind.WINDOW and mark.until <= book.clock:
                is_kept = book.level >= 6 and mark.name[0] not in book.gone
                self.lapsed[mark.name] = int(mark.until) + THIRTY_DAYS_MS * is_kept
        for name in [name for name, until in self.lapsed.items() if until <= book.clock]:
            self.forget(name)

    def _runner(self, name: Name) -> Hold | None:
        live = (hold for hold in self._book.holders(name) if not self._book.is_over(hold))
        return next((hold for hold in live if hold.mode == Mode.EXCLUSIVE and not hold.key_type), None)

    def _wall(self, clock: int) -> int:
        return self._book.wall_ms() - (self._book.clock - clock)

    def _record(self, name: Name, ttl: int) -> Record:
        self.lapsed.pop(name, None)
        return self.records.setdefault(name, Record(_period(ttl), self._book.wall_ms()))

    def period(self, name: Name) -> int:
        return self.records[name].period if name in self.records and self._book.level >= 11 else 0

    def _begin(self, record: Record, hold: Hold, mark: int, stated_window: int = 0) -> None:
        if self._book.level >= 11:
            if record.token != hold.token or record.run_started is None:
                record.run_started, record.run_window = self._wall(hold.since), 0
            seconds, rest = divmod(mark, 1000)
            window = stated_window if 1 <= stated_window <= TOKEN_MAX else 1000 * seconds * (rest in (0, 1))
            record.run_window = record.run_window or window
        record.token = hold.token

    def marked(self, name: Name, value: int, ttl: int, period: int, window: int) -> None:
        if self._book.level < 6:
            return
        record, states_period = self._record(name, ttl), 1 <= period <= MARK_TTL_MS_MAX
        record.period = period if states_period else _period(ttl)
        if (hold := self._runner(name)) is None or (window == -1 and self._book.level >= 11):
            return
        self._begin(record, hold, value, window)
        record.silence_means = RunOutcome.FAILED
        if not states_period and value:
            record.silence_means = RunOutcome.ENDED
        elif not states_period and record.ended is not None:
            asked_after = self._wall(hold.asked) - record.ended
            if asked_after <= 2000 and asked_after <= record.period // 2:
                record.silence_means = RunOutcome.SKIPPED

    def finished(self, hold: Hold, value: int, ttl: int) -> None:
        if self._book.level >= 6:
            self._begin(self._record(hold.name, ttl), hold, value)
            self._end(hold, RunOutcome.SUCCEEDED)

    def reported(self, name: Name, token: int, outcome: int) -> None:
        hold = self._runner(name)
        if hold is not None and hold.token == token and outcome in (1, 2, 3, 5):
            self._end(hold, outcome)

    def freed(self, hold: Hold, reason: int) -> None:
        if hold.name in self.records:
            outcomes = {Reason.RELEASED: self.records[hold.name].silence_means, Reason.CANCELLED: RunOutcome.SKIPPED}
            self._end(hold, outcomes.get(Reason(reason), RunOutcome.LOST))

    def _end(self, hold: Hold, outcome: int) -> None:
        record = self.records.get(hold.name)
        if record is not None and record.token == hold.token:
            record.token = 0
            if outcome != RunOutcome.SKIPPED:
                record.started = self._wall(hold.since) if record.run_started is None else record.run_started
                record.ended, record.outcome, record.window = self._book.wall_ms(), outcome, record.run_window

    def state(self, name: Name) -> list[object]:
        """Return the fields of a ``JobView`` that follow the lock."""
        book, record = self._book, self.records.get(name)
        if record is None:
            is_held = any(not book.is_over(hold) for hold in book.holders(name)[:1])
            return [0, is_held, name in self.lapsed, 0, None, None, 0]
        run = next((hold for hold in book.holders(name) if hold.has(record.token) and not book.is_over(hold)), None)
        outcome = RunOutcome.LOST if record.token and run is None else record.outcome
        age = book.wall_ms() - (record.started if run is None else self._wall(run.since))
        if record.token and record.run_started is not None:
            age = book.wall_ms() - record.run_started
        is_overdue = record.period > 0 and age > min(2 * record.period, record.period + FIVE_MINUTES_MS)
        ended_ago = None if record.ended is None else max(book.wall_ms() - record.ended, 0)
        window = record.run_window if record.token else record.window
        return [int(outcome), run is not None, is_overdue, record.period, max(age, 0), ended_ago, window]


def _period(ttl: int) -> int:
    return ttl - FIVE_MINUTES_MS * (ttl > FIVE_MINUTES_MS)
