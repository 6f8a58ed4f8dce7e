"""Bugs in the traces and usage data that tenants can read."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from holdfast.protocol.usage import RouterReport
from holdfast_router.meta.reporter import KeyReporter
from holdfast_router.traces.recent import RecentTraces, Trace
from holdfast_shard.machine import key_use
from holdfast_shard.machine.key_use import KeyUse
from holdfast_shard.machine.lock_table import LockTable

from .mutant import Mutant, Promise, Selection, Simulation, patch

_TRACES = Selection(("tests/router/test_traces.py",))
_KEY_USE = Selection(("tests/shard/machine/test_key_use.py",))
_FAILURES = Selection(("tests/shard/machine/test_failures.py",))
_REPORTS = Selection(("tests/router/meta/test_key_reports.py",))

_LATEST, _FIND, _ADD, _ROWS, _SEND = RecentTraces.latest, RecentTraces.find, KeyUse.add, KeyUse.rows, KeyReporter._send


def _lists_all(self: RecentTraces, tenant: int | None) -> list[Trace]:
    return _LATEST(self, None)


def _finds_any(self: RecentTraces, tenant: int | None, wanted: str) -> list[Trace]:
    return _FIND(self, None, wanted)


def _adds_again(self: KeyUse, report: RouterReport, *more: Any) -> None:
    self._reporters.pop(report.router, None)
    _ADD(self, report, *more)


def _without_reporters(self: KeyUse) -> list[object]:
    return [{}, *_ROWS(self)[1:]]


async def _renumbers(self: KeyReporter) -> None:
    try:
        await _SEND(self)
    finally:
        if self._unanswered is not None:
            self._seq += 1
            self._unanswered = replace(self._unanswered, seq=self._seq)


MUTANTS = (
    Mutant(
        "usage: failed waits are not counted",
        Promise.COUNTED,
        patch(LockTable, "note_failed_wait", lambda self, waiter, reason: None),
        (_FAILURES,),
    ),
    Mutant("traces: listed for every tenant", Promise.APART, patch(RecentTraces, "latest", _lists_all), (_TRACES,)),
    Mutant("traces: found by another tenant", Promise.APART, patch(RecentTraces, "find", _finds_any), (_TRACES,)),
    Mutant("usage: a repeated report counts twice", Promise.COUNTED, patch(KeyUse, "add", _adds_again), (_KEY_USE,)),
    Mutant(
        "usage: a snapshot forgets reports", Promise.COUNTED, patch(KeyUse, "rows", _without_reporters), (_KEY_USE,)
    ),
    Mutant("usage: a report is repeated as new", Promise.COUNTED, patch(KeyReporter, "_send", _renumbers), (_REPORTS,)),
    Mutant(
        "usage: only the last report counts",
        Promise.COUNTED,
        patch(key_use, "_sum", lambda _, new: new),
        (Simulation(first=46), _KEY_USE),
    ),
)
