"""The rules reject timelines that break a guarantee, and accept those at the limit."""

from __future__ import annotations

import pytest

from .checks import LATE_S, check_grants, check_loss, check_passes_on
from .holder import Late, NotKept, Report, Timeline
from .stalls import is_inconclusive


def timeline(*lines: str) -> Timeline:
    """Make a caller with a TTL of 10 s that started at 0, from reports as the programs write them."""
    caller = Timeline("caller", 10)
    caller.reports = [Report(0.0, "started")]
    for event, at, *details in map(str.split, lines):
        caller.reports.append(Report(float(at), event, tuple(details)))
    return caller


@pytest.mark.parametrize(
    ("reports", "free_at"),
    [
        pytest.param(("relies 2 9", "stopped 12", "ended 13 ok"), 12, id="success covers the whole block"),
        pytest.param(("relies 2 9", "lost 3 held", "stopped 4"), 4, id="clean-up after a loss"),
        pytest.param(("relies 2 5", "lost 5 held", "stopped 6"), 5, id="clean-up beyond the deadline"),
        pytest.param(("relies 2", "lost 3 held", "stopped 20"), 9.8, id="unknown deadline"),
        pytest.param(("relies 15", "lost 16 held", "stopped 17"), 15, id="last poll"),
        pytest.param(("relies 2 9", "killed 3"), 3, id="killed"),
    ],
)
def test_check_fails_if_the_next_grant_comes_before_the_holder_must_have_stopped(reports, free_at) -> None:
    holder = timeline("granted 1 7", *reports)
    check_grants([holder, timeline(f"granted {free_at + 0.001} 8")])
    with pytest.raises(AssertionError, match="had to stop"):
        check_grants([holder, timeline(f"granted {free_at - 0.001} 8")])


def test_immediate_steal_may_overlap_with_the_holder_but_needs_a_higher_token() -> None:
    holder, thief = timeline("granted 1 7", "relies 5 9"), timeline("granted 2 8")
    thief.note("does not wait")
    check_grants([holder, thief])
    with pytest.raises(AssertionError, match="got token 8 after token 8"):
        check_grants([timeline("granted 1 8"), thief])


def test_check_fails_if_a_loss_is_reported_long_after_the_next_grant() -> None:
    holder = timeline("granted 1 7", "relies 1 2", f"lost {3.1 + LATE_S} on_lost")
    with pytest.raises(AssertionError, match="'on_lost' came"):
        check_grants([holder, timeline("granted 3 8")])


@pytest.mark.parametrize(
    ("reports", "complaint"),
    [
        (("lost 5 held",), "'on_lost' did not report"),
        (("lost 5 held", f"lost {5.1 + LATE_S} on_lost stolen"), "after the deadline"),
        (("lost 5 held", "lost 5 on_lost expired"), "must be 'stolen'"),
    ],
)
def test_check_fails_if_the_report_of_a_loss_is_missing_late_or_wrong(reports, complaint) -> None:
    check_loss(timeline("lost 5 held", "lost 5 on_lost stolen"), ("held", "on_lost"), 5, "stolen")
    with pytest.raises(AssertionError, match=complaint):
        check_loss(timeline(*reports), ("held", "on_lost"), 5, "stolen")


@pytest.mark.parametrize("reports", [(), ("granted 3.001 8",)], ids=["never", "late"])
async def test_lock_that_does_not_pass_on_in_time_fails_whatever_the_delays(reports) -> None:
    await check_passes_on(timeline("granted 3 8"), since=1, bound_s=2)
    with pytest.raises(AssertionError, match="within 2 s") as failure:
        await check_passes_on(timeline(*reports), since=1, bound_s=2)
    assert not is_inconclusive(failure.value, 10, stall_s=60, outage_s=60)


@pytest.mark.parametrize(
    ("failure", "stall_s", "outage_s", "is_repeated"),
    [
        (NotKept, 1, 1, False),
        (NotKept, 0, 3, True),
        (NotKept, 3, 0, True),
        (Late, LATE_S, 60, False),
        (Late, LATE_S + 1, 0, True),
        (AssertionError, 60, 60, False),
    ],
)
def test_way_is_played_again_only_if_a_measured_delay_explains_its_failure(failure, stall_s, outage_s, is_repeated):
    assert is_inconclusive(failure(), 10, stall_s=stall_s, outage_s=outage_s) is is_repeated
