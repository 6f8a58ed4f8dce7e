"""The rules that the timelines of one lock name must satisfy.

The callers read all times from one monotonic clock: before they saw that they hold the lock, and after they acquired
it. A slow machine can therefore hide an overlap, but it cannot cause a false one.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from itertools import combinations
from math import inf

from .holder import Late, Timeline, wait_until

LATE_S = 2.0
"""How long a busy machine may take to run a thread or callback that a loss has woken."""
USABLE_TTL = 0.98
"""The share of a TTL that every holder may rely on, counted from before its request."""


def relied_until(caller: Timeline) -> float:
    """Return the time up to which no other caller may be granted the lock."""
    polls = caller.all("relies")
    last_poll = max((report.at for report in polls), default=-inf)
    stopped = caller.first("stopped") or caller.first("killed")
    if caller.outcome == "ok":
        return stopped.at
    # A holder that was told of a loss may clean up until the last deadline that it knew.
    deadlines = [float(report.details[0]) for report in polls if report.details]
    deadline = max(deadlines, default=caller.first("started").at + USABLE_TTL * caller.ttl_s)
    return max(last_poll, min(stopped.at if stopped else inf, deadline))


def _runs_since(caller: Timeline) -> float:
    """Return the end of the caller's pause. A paused process can report nothing."""
    return (caller.first("SIGCONT") or caller.first("started")).at


def _successions(callers: list[Timeline]) -> Iterator[tuple[Timeline, Timeline]]:
    holders = sorted((caller for caller in callers if caller.first("granted")), key=lambda c: c.first("granted").at)
    return combinations(holders, 2)


def check_safety(callers: list[Timeline]) -> None:
    """Check that tokens rise, and that each holder had to stop before the next grant. No delay excuses a failure."""
    for earlier, later in _successions(callers):
        assert earlier.token < later.token, f"{later.label} got token {later.token} after token {earlier.token}"
        if later.first("does not wait"):
            continue
        overlap_s = relied_until(earlier) - later.first("granted").at
        assert overlap_s <= 0, f"{later.label} got the lock {overlap_s:.3f} s before {earlier.label} had to stop"


def check_grants(callers: list[Timeline]) -> None:
    """Check safety, and that each holder was told of its loss by the time of the next grant."""
    check_safety(callers)
    for earlier, later in _successions(callers):
        for report in [] if later.first("does not wait") else earlier.all("lost"):
            late_s = report.at - max(later.first("granted").at, _runs_since(earlier))
            if late_s > LATE_S:
                raise Late(f"{report.details[0]!r} came {late_s:.3f} s after {later.label} got the lock")


def check_loss(holder: Timeline, signals: tuple[str, ...], deadline: float, reason: str = "") -> None:
    """Check that each of ``signals`` reported the loss by the deadline, and that none gave another reason."""
    reports = holder.all("lost")
    for signal in signals:
        times = [report.at for report in reports if report.details[0] == signal]
        assert times, f"{signal!r} did not report the loss to {holder.label}"
        late_s = min(times) - max(deadline, _runs_since(holder))
        if late_s > LATE_S:
            raise Late(f"{signal!r} came {late_s:.3f} s after the deadline")
    reasons = {word for report in reports for word in report.details[1:]}
    assert not reason or reasons <= {reason}, f"the reason of the loss must be {reason!r}, got {sorted(reasons)}"


async def seconds_until_grant(caller: Timeline, since: float, limit_s: float) -> float:
    """Return how long after ``since`` the caller got the lock, or infinity if it has none after ``limit_s``."""
    with contextlib.suppress(Late):
        await wait_until(lambda: caller.first("granted"), "the grant", since + limit_s - time.monotonic())
    return grant.at - since if (grant := caller.first("granted")) else inf


async def check_passes_on(caller: Timeline, since: float, bound_s: float) -> None:
    """Check that the caller gets the lock within a bound of guarantee 9. No delay excuses a failure."""
    took_s = await seconds_until_grant(caller, since, bound_s)
    assert took_s <= bound_s, f"{caller.label} did not get the lock within {bound_s} s"


def describe(callers: list[Timeline]) -> str:
    """Merge the timelines for a failure message, showing only the last poll of each caller."""
    start = min(caller.reports[0].at for caller in callers)
    lines = []
    for caller in callers:
        for at, event, details in [r for r in caller.reports if r.event != "relies"] + caller.all("relies")[-1:]:
            words = [f"until {float(details[0]) - start:.3f}"] if event == "relies" and details else details
            lines.append((at, f"{at - start:8.3f}  {caller.label}: {event} {' '.join(words)}"))
    return "\n".join(line for _, line in sorted(lines))
