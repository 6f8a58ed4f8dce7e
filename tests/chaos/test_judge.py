"""Tests that the history checker rejects invalid histories and accepts tricky valid ones."""

from __future__ import annotations

from dataclasses import replace
from math import inf

import pytest

from holdfast_common.protocol.frames import Reason

from .events import REDIS_PY, Mode, Op, Outcome, Shown
from .history import Call, History
from .judge import RECALL, violations
from .sample_calls import NAME, asked, get, grant, release


def check(token: int, began: float, ended: float, *, holds: bool) -> Call:
    return Call(f"check {began}", Op.CHECK, NAME, began, ended, Outcome.OK, token=token, holds=holds)


def force(began: float, ended: float, outcome: Outcome = Outcome.OK, *, now: bool = False, error: str = "") -> Call:
    return Call(f"force {began}", Op.FORCE, NAME, began, ended, outcome, error, takes=True, now=now)


def judged(*calls: Call) -> list[str]:
    return violations(History({call.id: call for call in calls}))


def shared(call: str, token: int, asked: float, had: float, *, seen: float) -> Call:
    return grant(call, token, asked, had, seen=seen, mode=Mode.SHARED)


def permits(call: str, token: int, asked: float, had: float, *, seen: float, permits: int) -> Call:
    return grant(call, token, asked, had, seen=seen, mode=Mode.PERMITS, permits=permits)


A = ("a", 1, 0.0, 1.0)
B = ("b", 2, 0.5, 2.0)


def bad_two_holders() -> list[Call]:
    return [grant(*A, seen=3.0), grant(*B, seen=2.5)]


def bad_two_holders_behind_a_short_hold() -> list[Call]:
    return [grant(*A, seen=9.0), grant("b", 2, 1.0, 9.0, seen=9.5), grant("c", 3, 1.0, 8.0, seen=8.5)]


def bad_two_holders_of_whom_one_was_killed() -> list[Call]:
    """The killed holder last checked its lock at 1.1, but could have relied on it until 4."""
    return [grant(*A, seen=1.1, until=4.0), grant(*B, seen=2.5)]


def bad_writer_beside_a_reader() -> list[Call]:
    return [shared(*A, seen=3.0), grant(*B, seen=2.5)]


def bad_more_permits_than_there_are() -> list[Call]:
    return [permits(*A, seen=3.0, permits=2), permits(*B, seen=3.0, permits=2)]


def bad_holder_that_began_after_a_robbery() -> list[Call]:
    return [force(0.0, 0.1, now=True), grant("a", 1, 0.2, 1.0, seen=3.0), grant(*B, seen=2.5)]


def bad_two_holders_robbed_by_one_call() -> list[Call]:
    later = [grant("c", 3, 4.0, 4.1, seen=6.0), grant("d", 4, 4.5, 5.0, seen=5.5)]
    return [grant(*A, seen=3.0), force(1.4, inf, Outcome.UNKNOWN, now=True), grant(*B, seen=2.5), *later]


def silent_from(since: float, times: int) -> Call:
    return replace(grant(*A), silences=[since + number / 10 for number in range(times)])


def bad_loss_is_not_reported() -> list[Call]:
    return [silent_from(1.0, 30), grant(*B, seen=2.5)]


def good_loss_is_reported_before_the_next_grant() -> list[Call]:
    return [silent_from(1.0, 9), grant(*B, seen=2.5)]


def good_loss_is_reported_after_a_stop() -> list[Call]:
    return [silent_from(9.0, 2), grant(*B, seen=2.5)]


def lost_in_renewal(reason: Reason, released_at: float) -> list[Call]:
    first = grant(*A)
    renewal = Call("renewal", Op.RENEW, first.name, 2.0, 2.1, error="LockLost", hold=first.id, loss=reason)
    return [first, renewal, release(first, released_at)]


def bad_renewal_invents_a_release() -> list[Call]:
    return lost_in_renewal(Reason.RELEASED, 2.2)


def good_renewal_reports_a_release() -> list[Call]:
    return lost_in_renewal(Reason.RELEASED, 2.05)


def good_renewal_reports_an_expiry() -> list[Call]:
    return lost_in_renewal(Reason.EXPIRED, 2.2)


def work_twice(outcome: Outcome, window: float) -> list[Call]:
    first, second = replace(grant(*A), way="once"), replace(grant(*B), way="once", window=window)
    return [first, replace(release(first, 1.5, 1.6, outcome), finishes=True), second]


def bad_work_is_started_after_it_was_done() -> list[Call]:
    return work_twice(Outcome.OK, 0.0)


def good_work_is_started_after_an_unanswered_done() -> list[Call]:
    return work_twice(Outcome.UNKNOWN, 0.0)


def good_job_runs_in_the_next_window() -> list[Call]:
    return work_twice(Outcome.OK, 1.0)


def bad_token_falls() -> list[Call]:
    first = grant("a", 5, 0.0, 1.0)
    return [first, release(first, 1.5, 1.6), grant("b", 4, 2.0, 3.0)]


def bad_token_granted_twice() -> list[Call]:
    first = grant("a", 5, 0.0, 1.0)
    return [first, release(first, 1.5, 1.6), grant("b", 5, 0.5, 3.0)]


def bad_believed_grant_is_gone() -> list[Call]:
    return [grant(*A, seen=5.0), check(1, 2.0, 3.0, holds=False)]


def bad_believed_grant_is_not_shown() -> list[Call]:
    return [grant(*A, seen=5.0), get(2.0, 3.0)]


def bad_stale_read() -> list[Call]:
    """A read shows a lock after its release was acknowledged."""
    first = grant(*A)
    return [first, release(first, 2.0, 3.0), get(4.0, 5.0, first)]


def bad_release_is_undone() -> list[Call]:
    """After a release with an unknown outcome, one read shows no holder and a later read shows the old holder again."""
    first = grant(*A)
    return [first, release(first, 2.0, outcome=Outcome.UNKNOWN), get(3.0, 4.0), get(5.0, 6.0, first)]


def bad_expired_lease_comes_back() -> list[Call]:
    return [
        grant(*A, seen=1.5),
        check(1, 3.0, 4.0, holds=False),
        check(1, 5.0, 6.0, holds=True),
    ]


def bad_failed_acquire_had_an_effect() -> list[Call]:
    failed = asked("a", 0.0, 1.0, Outcome.FAILED, "LockTimeout")
    failed.token = 7
    return [failed, get(2.0, 3.0, failed)]


def bad_acquire_is_carried_out_twice() -> list[Call]:
    first = grant(*A)
    return [first, release(first, 1.5, 1.6), get(3.0, 4.0, grant("a", 2, 0.0, 1.0))]


def bad_holder_that_nobody_asked_for() -> list[Call]:
    return [get(3.0, 4.0, grant(*A))]


def bad_free_lock_is_refused() -> list[Call]:
    first = grant(*A)
    refused = asked("b", 3.0, 4.0, Outcome.FAILED, "LockTimeout")
    refused.tries = True
    return [first, release(first, 1.5, 2.0), refused]


def bad_force_found_nobody_while_one_held() -> list[Call]:
    return [grant(*A, seen=5.0), force(2.0, 3.0, Outcome.FAILED, error="NotHeld")]


def bad_failed_force_took_the_lock() -> list[Call]:
    failed = force(1.2, 1.3, Outcome.FAILED, now=True, error="Overloaded")
    return [
        grant(*A, seen=1.2, until=9.0),
        failed,
        grant("b", 2, 1.5, 2.0, seen=2.5),
        check(1, 1.25, 1.28, holds=False),
    ]


def bad_later_token_seen_before_the_earlier_one() -> list[Call]:
    """Two reads show the tokens in reverse order."""
    first, second = asked("a", 0.0), asked("b", 0.0)
    first.token, second.token = 1, 2
    return [first, second, get(1.0, 2.0, second), get(3.0, 4.0, first)]


def bad_readers_seen_together_that_never_were() -> list[Call]:
    """Reads show two shared holders in a combination that would require one of them to be granted twice."""
    one, other = shared("a", 1, 0.0, 1.0, seen=0.0), shared("b", 2, 0.0, 1.0, seen=0.0)
    return [one, other, get(2.0, 2.1, one), get(3.0, 3.1, one, other)]


BAD = {name: make for name, make in list(globals().items()) if name.startswith("bad_")}


@pytest.mark.parametrize("name", BAD)
def test_invalid_history_is_rejected(name: str) -> None:
    assert judged(*BAD[name]())


def good_one_after_the_other() -> list[Call]:
    first, second = grant(*A), grant(*B)
    return [first, release(first, 1.5, 1.9), second, get(1.2, 1.3, first), release(second, 3.0, 4.0), get(4.0, 5.0)]


def good_release_overlaps_the_next_grant() -> list[Call]:
    first = grant(*A)
    return [first, release(first, 1.5, 4.0), grant(*B, seen=2.5), check(1, 2.1, 2.2, holds=False)]


def good_release_of_unknown_outcome_may_come_late() -> list[Call]:
    first = grant(*A)
    unanswered = release(first, 1.5, 1.6, Outcome.UNKNOWN, "OutcomeUnknown")
    return [first, unanswered, check(1, 5.0, 6.0, holds=True), check(1, 7.0, 8.0, holds=False)]


def good_release_of_unknown_outcome_may_come_at_once() -> list[Call]:
    first = grant(*A)
    return [first, release(first, 1.5, outcome=Outcome.UNKNOWN), check(1, 1.5, 1.6, holds=False), grant(*B, seen=2.5)]


def good_lease_runs_out() -> list[Call]:
    return [grant(*A, seen=1.1, until=1.9), grant(*B, seen=2.5), check(1, 2.2, 2.3, holds=False)]


def good_lease_outlives_belief() -> list[Call]:
    return [grant(*A, seen=1.1, until=1.9), get(4.0, 5.0, grant(*A))]


def good_unanswered_acquire_is_seen() -> list[Call]:
    killed = asked("a", 0.0)
    killed.token = 1
    return [killed, get(1.0, 2.0, killed), grant("b", 2, 1.0, 3.0, seen=4.0)]


def good_unanswered_acquire_never_came() -> list[Call]:
    return [asked("a", 0.0), grant(*B, seen=3.0), get(2.2, 2.3, grant(*B))]


def good_failed_acquire_was_granted_and_taken_back_within_its_call() -> list[Call]:
    failed = asked("a", 0.0, 5.0, Outcome.FAILED, "LockTimeout")
    failed.token = 1
    return [failed, get(1.0, 2.0, failed), get(2.0, 3.0)]


def good_stolen() -> list[Call]:
    """The victim learned of the steal after its last check and before its deadline, without recording an event."""
    return [grant(*A, seen=1.2, until=9.0), grant(*B, seen=2.5, takes=True)]


def good_stolen_at_once_from_a_believer() -> list[Call]:
    return [grant(*A, seen=5.0), grant(*B, seen=3.0, takes=True, now=True), get(2.1, 2.2, grant(*B))]


def good_forced_at_once_from_a_believer() -> list[Call]:
    return [grant(*A, seen=5.0), force(1.4, 1.5, now=True), grant(*B, seen=3.0), check(1, 2.2, 2.3, holds=False)]


def good_readers_together() -> list[Call]:
    one, other = shared(*A, seen=5.0), shared(*B, seen=4.0)
    return [one, other, get(1.1, 1.2, one), get(1.0, 3.0, one, other), get(2.1, 2.2, one, other)]


def good_readers_change_while_they_are_looked_at() -> list[Call]:
    """One shared holder leaves as another arrives, and overlapping reads show both holders or either one alone."""
    one, other = shared("a", 1, 0.0, 1.0, seen=2.0), shared("b", 2, 2.0, 6.0, seen=0.0)
    looks = [get(2.5, 5.0, one, other), get(2.6, 5.1, other), get(2.4, 4.9, one)]
    return [one, other, release(one, 2.5, 5.5), *looks]


def good_permits_fill_up_exactly() -> list[Call]:
    return [permits(*A, seen=3.0, permits=2), permits(*B, seen=3.0, permits=1)]


def good_refused_by_a_waiter() -> list[Call]:
    refused = asked("b", 3.0, 4.0, Outcome.FAILED, "LockTimeout")
    refused.tries = True
    return [asked("a", 1.0, 3.5, Outcome.FAILED, "LockTimeout"), refused]


def good_tokens_of_overlapping_calls_in_any_order() -> list[Call]:
    first = grant("a", 2, 0.0, 5.0)
    second = grant("b", 1, 0.0, 1.0)
    return [first, second, release(second, 2.0, 3.0)]


GOOD = {name: make for name, make in list(globals().items()) if name.startswith("good_")}


@pytest.mark.parametrize("name", GOOD)
def test_valid_history_is_accepted(name: str) -> None:
    assert judged(*GOOD[name]()) == []


KEY = replace(grant("key", 5, 2.0, 3.0), way=REDIS_PY)
REFUSED_KEY = replace(asked("key", 2.0, 3.0, Outcome.FAILED, "LockTimeout"), way=REDIS_PY)
UNANSWERED_KEY = replace(asked("key", 2.0), way=REDIS_PY)
RECALLING = Shown(4, RECALL, Mode.EXCLUSIVE)


def showing(at: float, shown: Shown) -> Call:
    return replace(get(at, at + 0.1), shown=(shown,))


@pytest.mark.parametrize(("acquire", "at"), [(KEY, 2.5), (REFUSED_KEY, 3.5), (UNANSWERED_KEY, 9.0)])
def test_hold_that_a_router_takes_for_a_redis_key_is_accepted(acquire: Call, at: float) -> None:
    assert judged(acquire, showing(at, RECALLING)) == []


UNEXPLAINED = {
    "without metadata": (KEY, 2.5, Shown(4, "", Mode.EXCLUSIVE)),
    "shared": (KEY, 2.5, Shown(4, RECALL, Mode.SHARED)),
    "a key itself": (KEY, 2.5, Shown(4, RECALL, Mode.EXCLUSIVE, is_key=True)),
    "for another interface": (replace(KEY, way=""), 2.5, RECALLING),
    "before the acquire": (KEY, 1.0, RECALLING),
    "after the key was created": (KEY, 3.5, RECALLING),
    "with a later token than the key": (KEY, 2.5, Shown(6, RECALL, Mode.EXCLUSIVE)),
    "long after a refusal": (REFUSED_KEY, 70.0, RECALLING),
}


@pytest.mark.parametrize("case", UNEXPLAINED)
def test_holder_that_no_redis_key_explains_is_rejected(case: str) -> None:
    acquire, at, shown = UNEXPLAINED[case]
    assert "nobody had asked for" in judged(acquire, showing(at, shown))[0]


def test_hold_for_a_redis_key_must_not_overlap_another_holder() -> None:
    assert judged(KEY, grant(*A, seen=2.9), showing(2.5, RECALLING))


def test_redis_key_is_judged_like_any_other_grant() -> None:
    assert judged(KEY, get(3.5, 3.6, KEY)) == []
    assert "failed for certain" in judged(REFUSED_KEY, get(3.5, 3.6, KEY))[0]
    assert "granted again" in judged(KEY, get(3.5, 3.6, replace(KEY, token=6)))[0]


def test_holder_must_be_a_redis_key_exactly_if_a_redis_client_acquired_it() -> None:
    ordinary = replace(KEY, way="")
    assert "as an ordinary hold" in judged(KEY, get(3.5, 3.6, ordinary))[0]
    assert "as a Redis key" in judged(ordinary, get(3.5, 3.6, KEY))[0]


def test_gap_is_the_longest_interval_without_grants_around_a_fault() -> None:
    times = [0.9, 1.0, 1.7, 1.8, 2.0]
    history = History({f"{at}": grant(f"{at}", token, at, at) for token, at in enumerate(times, start=1)})
    assert history.gaps(0.0, 5.0, [(1.1, 1.1), (1.1, 4.0)]) == pytest.approx([0.7, 3.0])


@pytest.mark.parametrize(("deadline", "is_violation"), [(0.0, False), (9.0, True)])
def test_grant_that_arrives_after_the_next_grant_is_a_violation_only_if_it_is_relied_on(deadline, is_violation):
    late = replace(grant("stopped", 1, 1.0, 5.0), looks=[(5.0, deadline)])
    successor = grant("next", 2, 2.0, 3.0)
    calls = [late, successor, release(successor, 3.5, 4.0)]
    assert bool(violations(History({call.id: call for call in calls}))) == is_violation
