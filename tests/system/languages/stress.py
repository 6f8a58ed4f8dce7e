"""Runs calls in the threads of a Go, Java or Ruby program, and checks their results.

A program reads one numbered :class:`Call` per line, up to an empty line, and runs twelve at a time with one client. For
each it prints the number and a :class:`Result`. It prints ``done`` once the client's own threads have ended, and then
stays alive, so that a forgotten stream would keep its lock.
"""

from __future__ import annotations

from collections import Counter
from itertools import combinations
from subprocess import PIPE
from typing import NamedTuple

from .scenario import Program, await_free, state

LONG_TTL_S = 300
"""A TTL that outlasts the test, so that it cannot hide a missing release."""
RETRYING_S = 15
RELEASE_S_MIN, RELEASE_S_MAX = 2, 4
"""The times after which a client may give up a release, and must do so."""
RELEASE_PAUSE_S = 0.2
"""The pause before a client repeats a release."""
STALL_S = 5


class Call(NamedTuple):
    name: str
    ttl_s: float = LONG_TTL_S
    wait_s: float = 0
    work_s: float = 0
    event: str = "none"
    """``cancel`` interrupts the caller ``delay_s`` after its start, and ``cancel-release`` that long after its body.
    With ``share``, a second thread uses the lock object."""
    delay_s: float = 0


class Result(NamedTuple):
    call: Call
    token: int
    """The token, or 0 if the body did not run."""
    started_s: float
    entered_s: float
    relied_s: float
    """The last time at which the client reported the lock as held."""
    left_s: float
    ended_s: float
    outcome: str

    @property
    def release_s(self):
        return self.ended_s - self.left_s


def run_calls(command, cluster, url, calls):
    """Return the results of the calls, after checking each and that no lock stays held."""
    with Program(command, cluster, url, PIPE, GORACE="halt_on_error=1") as program:
        program.send("".join(f"{index} {' '.join(map(str, call))}\n" for index, call in enumerate(calls)))
        results = [_parse(program.said(), calls) for _ in calls]
        for result in results:
            _check_outcome_and_deadlines(result)
        assert program.said() == "done"
        _check_released(cluster, results)
    return results


def check_exclusion(results, name, *, is_taken_at_once):
    """Check that bodies overlapped only if the lock was taken with ``now``, and that the client reported this."""
    holders = sorted((each for each in results if each.token and each.call.name == name), key=lambda each: each.token)
    for earlier, later in combinations(holders, 2):
        assert earlier.token != later.token, f"one grant for {earlier} and {later}"
        assert is_taken_at_once or earlier.relied_s < later.entered_s, f"{earlier} overlaps {later}"
        # A repeated release cannot tell whether its first attempt has ended the hold.
        may_miss_loss = is_taken_at_once and earlier.release_s >= RELEASE_PAUSE_S
        if earlier.left_s > later.entered_s and not may_miss_loss:
            assert earlier.outcome != "ok", f"{earlier} did not report its loss to {later}"


def _parse(line, calls):
    assert line[0].isdigit(), f"the program has failed: {line}"
    index, token, *times, outcome = line.split(maxsplit=7)
    return Result(calls[int(index)], int(token), *map(float, times), outcome)


def _check_outcome_and_deadlines(result):
    outcomes = {"ok" if result.token else "timeout", "lost"}
    if result.call.event.startswith("cancel"):
        outcomes.add("cancelled")
    assert result.outcome in outcomes, result
    limit_s = result.call.delay_s + RELEASE_S_MAX if result.call.event == "cancel" else result.call.wait_s + RETRYING_S
    assert (result.entered_s or result.ended_s) - result.started_s < limit_s + STALL_S, result
    assert not result.token or result.release_s < RELEASE_S_MAX + STALL_S, result


def _check_released(cluster, results):
    """Check that the client has released each grant that reached a body or a cancelled wait, and renews no other."""
    uses = Counter(each.call.name for each in results)
    for each in results:
        if each.outcome == "cancelled" and not each.token and uses[each.call.name] == 1:
            await_free(cluster, each.call.name)
    for name in {each.call.name for each in results if each.call.ttl_s < LONG_TTL_S}:
        await_free(cluster, name)
    released = {(each.call.name, each.token): each for each in results if each.token and each.release_s < RELEASE_S_MIN}
    for name in {each.call.name for each in results if each.call.ttl_s >= LONG_TTL_S}:
        for holder in state(cluster, name)["holders"]:
            assert (name, holder["token"]) not in released, f"still held: {released[name, holder['token']]}"
