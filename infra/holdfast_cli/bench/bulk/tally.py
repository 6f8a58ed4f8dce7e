"""Adds up the events of a bulk run in constant memory, and checks the grants of its contended names."""

from __future__ import annotations

import time
from collections import Counter

from holdfast_cli.bench.grant_checker import GrantChecker
from holdfast_cli.exits import CommandError

from .events import Acquired, AnyEvent, Failed, Released, Releasing, Violated


class Pace:
    """The operations since this object was created, and the longest time in which none was completed."""

    def __init__(self) -> None:
        self.operations = 0
        self.began_s = self.latest_s = time.monotonic()
        self.longest_pause_s = self.slowest_call_s = 0.0

    def add(self, operations: int, took_s: float) -> None:
        """Count a call that has just ended."""
        self.slowest_call_s = max(self.slowest_call_s, took_s)
        if operations:
            now_s = time.monotonic()
            self.operations += operations
            self.longest_pause_s, self.latest_s = max(self.longest_pause_s, now_s - self.latest_s), now_s


class Tally:
    """The results so far. ``examples`` has the first violation of each kind."""

    def __init__(self) -> None:
        self.pace = Pace()
        self.acquires = self.tried = self.skipped = self.violations = 0
        self.examples: dict[str, str] = {}
        self.errors: Counter[str] = Counter()
        self.latest_error = ""
        self._checker = GrantChecker()

    def add(self, event: AnyEvent) -> None:
        """Count an event. Raise :class:`CommandError` if it shows that the run cannot continue."""
        match event:
            case Acquired():
                self.pace.add(event.granted, event.took_s)
                self.acquires += 1
                self.tried += event.granted + event.skipped
                self.skipped += event.skipped
                # The report of an expired grant may have been overtaken by that of the next holder.
                if event.until_s > time.monotonic():
                    self._add_violation(self._checker.granted_all(event.contended, event.until_s))
            case Releasing():
                self._checker.release_all(event.contended)
            case Released():
                self.pace.add(event.count, event.took_s)
            case Violated():
                self._add_violation(event.text)
            case Failed():
                if event.exit_code is not None:
                    raise CommandError(event.exit_code, event.text)
                self.errors[event.kind] += 1
                self.latest_error = event.text

    def _add_violation(self, text: str) -> None:
        if text:
            self.violations += 1
            self.examples.setdefault(text.partition(":")[0], text)
