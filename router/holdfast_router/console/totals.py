"""Sums the history of all tenants in a time range, for the operator's Tenants page."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from holdfast_common.protocol import history
from holdfast_common.protocol.admin.history import HistoryGap, Since, Until, resolve_range
from holdfast_common.protocol.history import FindPoints, Series
from holdfast_common.protocol.tenants import OPERATOR

from ..history.recorders import COURIER, Recorders
from ..history.stats import DEFAULT_RANGE_MS, gaps_of, with_prefix
from ..meta.directory import Directory
from ..operations.requests import BaseRequest
from ..turns import Lane, loop_turns

CALLER: Final = COURIER - 1
"""The caller of these queries. A long range uses up its share of a recorder's time, but not that of other pages."""
STEPS_MAX: Final = 120
"""The most steps into which a range is divided, unless they are already the longest."""
STEP_MS_MAX: Final = 3_600_000
"""The longest step that the history keeps."""
TENANTS_PER_TURN: Final = 100


class TotalsQuery(BaseRequest, frozen=True, kw_only=True):
    since_ms: Since = 0
    until_ms: Until = 0
    step_ms: Since = 0
    """The step of the previous page, whose ``next_ms`` is then ``since_ms``."""


class Counts(Struct, frozen=True, array_like=True):
    operations: int
    refusals: dict[str, int]
    losses: int


class Totals(Struct, frozen=True):
    """A page of the steps that overlap a range."""

    step_ms: int
    steps: dict[int, Counts]
    """The counts of the whole cluster by the start of each step, without the steps in which no server reported."""
    tenants: dict[str, Counts]
    """The counts of each tenant that was active in these steps, and still exists."""
    gaps: list[HistoryGap]
    next_ms: int
    """The start of the next page, or 0 if this is the last."""


async def read_totals(recorders: Recorders, directory: Directory, query: TotalsQuery) -> Totals:
    """Return a page of totals, which only the operator may see. Raises the errors of :meth:`Recorders.query`."""
    now_ms = directory.cluster_clock.now_ms()
    since_ms, until_ms = resolve_range(query.since_ms, query.until_ms, now_ms, DEFAULT_RANGE_MS)
    step_ms = min(query.step_ms or (until_ms - since_ms) // STEPS_MAX, STEP_MS_MAX)
    series = await recorders.query(FindPoints(CALLER, (OPERATOR, 0), since_ms, until_ms, step_ms, "", True), Series)
    assert series.tenants is not None, "the query asked for all tenants"
    tenants = {}
    for index, ((number, created_ms), counts) in enumerate(series.tenants):
        if index % TENANTS_PER_TURN == 0:
            await loop_turns().wait(OPERATOR, 1, Lane.BULK)
        if (tenant := directory.tenants.get(number)) is not None and tenant.created_ms == created_ms:
            tenants[tenant.id] = _counts(counts)
    steps = {step.at_ms: _counts(step.point.counts) for step in series.steps}
    return Totals(series.step_ms, steps, tenants, gaps_of(series), series.next_ms)


def _counts(counts: dict[str, int]) -> Counts:
    losses = sum(with_prefix(counts, history.LOST).values())
    return Counts(counts.get(history.ADMITTED, 0), with_prefix(counts, history.REFUSED), losses)
