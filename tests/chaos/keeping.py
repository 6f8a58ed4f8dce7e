"""Checks guarantee 8: a steady holder may lose its lock only if a recorded event breaks one of the assumptions."""

from __future__ import annotations

import argparse
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from .faults import Lane
from .nemesis import Span
from .steady import SHORT_SYNC_S, SPACING_S, SYNC_S, TTL_S, Hold

ROUND_TRIP_MS_MAX: Final = 200
STARVED_S: Final = 2.0
"""The starvation during a lease that explains its loss. It is about the time that a holder has to spare in a fault."""


@dataclass(slots=True)
class Keeping:
    covered: Counter[str] = field(default_factory=Counter)
    """The number of faults of each kind that the guarantee covers."""
    kept: int = 0
    """The holds that outlasted such a fault's start by a TTL, counted once for each fault."""
    uncovered: int = 0
    """The losses after faults that the guarantee does not cover."""
    starved: int = 0
    """The losses on a starved machine."""
    violations: list[str] = field(default_factory=list)

    @property
    def faults(self) -> int:
        return self.covered.total()

    def __str__(self) -> str:
        return (
            f"{self.kept} holds kept through {self.faults} covered faults; losses: {len(self.violations)} forbidden, "
            f"{self.uncovered} after other faults, {self.starved} without CPU"
        )


def check_keeping(
    holds: Sequence[Hold], spans: Sequence[Span], starved: Sequence[tuple[float, float]], *, is_distant: bool = False
) -> Keeping:
    """Classify each loss. ``spans`` are in the order of their starts, and ``starved`` has periods without CPU."""
    covered, uncovered = _server_faults(spans)
    agent_faults = [span for span in spans if span.lane == Lane.AGENTS.value]
    floods = [span for span in spans if span.lane == Lane.TENANTS.value]
    judged = covered + [span for span in floods if not _meets(uncovered, span.began, span.began + TTL_S)]
    result = Keeping(Counter(span.fault for span in judged))
    for hold in holds:
        lease_began = hold.ended - TTL_S
        excuses = uncovered + agent_faults if hold.uses_agent else uncovered
        too_slow = [span for span in covered if span.sync_s > _sync_s_max(hold, is_distant)]
        is_excused = _meets(excuses, lease_began, hold.ended) or _meets(too_slow, lease_began, hold.ended, after_s=0)
        if not hold.is_lost or is_excused:
            result.uncovered += hold.is_lost
            result.kept += sum(hold.began <= span.began < lease_began for span in judged)
        elif sum(max(min(ended, hold.ended) - max(began, lease_began), 0) for began, ended in starved) >= STARVED_S:
            result.starved += 1
        else:
            result.violations.append(_describe(hold, covered))
    return result


def _sync_s_max(hold: Hold, is_distant: bool) -> float:
    """Return the longest sync for which the guarantee covers this holder."""
    if not hold.abandons_calls:
        return SYNC_S
    return 0.0 if is_distant else SHORT_SYNC_S


def _meets(faults: Sequence[Span], began: float, ended: float, after_s: float = SPACING_S) -> bool:
    """Return whether the period overlaps one of the faults, or the ``after_s`` that follow its repair."""
    return any(span.began <= ended and began < _recovered_at(span, after_s) for span in faults)


def _server_faults(spans: Sequence[Span]) -> tuple[list[Span], list[Span]]:
    """Return the faults of servers and links that the guarantee covers, and those that it does not."""
    covered, uncovered, recovered_at = [], [], -math.inf
    for span in spans:
        if span.lane in (Lane.NODES.value, Lane.ROUTERS.value):
            is_covered = span.is_tolerated and span.began >= recovered_at and span.lasts_s >= SPACING_S
            (covered if is_covered else uncovered).append(span)
            recovered_at = max(recovered_at, _recovered_at(span))
    return covered, uncovered


def _recovered_at(span: Span, after_s: float = SPACING_S) -> float:
    return (span.ended or math.inf) + after_s


def _describe(hold: Hold, covered: Sequence[Span]) -> str:
    text = f"guarantee 8: {hold.holder} lost its lock at {hold.ended:.1f}"
    for span in reversed(covered):
        if span.began <= hold.ended:
            return f"{text}, {hold.ended - span.began:.1f} s after the start of {span.fault} ({span.chose})"
    return f"{text}, without a fault"


def add_network_options(parser: argparse.ArgumentParser, *, round_trip_ms: float, megabits: float) -> None:
    """Add the options for a network within the guarantee's assumptions, with the given defaults."""

    def round_trip(text: str) -> float:
        if not 0 <= float(text) <= ROUND_TRIP_MS_MAX:
            raise argparse.ArgumentTypeError(f"the round trip must be 0 to {ROUND_TRIP_MS_MAX} ms, got {text}")
        return float(text)

    distance, bandwidth = "longest round trip of a link", "Mbit/s of each link, or 0 for no limit"
    default = " (default: %(default)s)"
    parser.add_argument("--round-trip-ms", type=round_trip, default=round_trip_ms, help=distance + default)
    parser.add_argument("--megabits", type=float, default=megabits, help=bandwidth + default)
