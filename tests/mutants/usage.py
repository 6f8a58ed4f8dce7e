"""Bugs in the traces and usage data that tenants can read."""

from __future__ import annotations

from holdfast_router.traces.recent import RecentTraces, Trace
from holdfast_shard.machine.meta_state import key_use

from .mutant import Mutant, Promise, Selection, Simulation, patch

_TRACES = Selection(("tests/router/test_traces.py",))
_KEY_USE = Selection(("tests/shard/machine/meta_state/test_key_use.py",))

_LATEST = RecentTraces.latest
_FIND = RecentTraces.find


def _lists_all(self: RecentTraces, tenant: int | None) -> list[Trace]:
    return _LATEST(self, None)


def _finds_any(self: RecentTraces, tenant: int | None, wanted: str) -> list[Trace]:
    return _FIND(self, None, wanted)


MUTANTS = (
    Mutant("traces: listed for every tenant", Promise.APART, patch(RecentTraces, "latest", _lists_all), (_TRACES,)),
    Mutant("traces: found by another tenant", Promise.APART, patch(RecentTraces, "find", _finds_any), (_TRACES,)),
    Mutant(
        "usage: only the last report counts",
        Promise.COUNTED,
        patch(key_use, "_sum", lambda _, new: new),
        (Simulation(first=46), _KEY_USE),
    ),
)
