"""Go, Java, JavaScript and Python compete for one job and one leadership."""

from __future__ import annotations

import signal
import time

import pytest

from tests.support.optional import needs
from tests.support.polling import wait_until

from ..scenario import PATIENCE_S, state
from .programs import NEEDS

pytestmark = [pytest.mark.long, needs(*(program for programs in NEEDS.values() for program in programs))]

YEARLY = {"every": (365 * 86_400_000, "", "UTC"), "schedule": (0, "0 0 1 jan *", "Europe/Berlin")}
TTL_S = 3


@pytest.mark.parametrize("retry", ["false", "true"])
@pytest.mark.parametrize("windows", YEARLY)
def test_job_runs_in_one_language_and_is_skipped_in_the_others(start_in, name, windows, retry):
    def once(language, job):
        return start_in(language, "once", job, *YEARLY[windows], retry, 60_000, 0)

    programs = [once(language, name) for language in NEEDS]
    lines = {program: program.said() for program in programs}
    assert sorted(line.split()[0] for line in lines.values()) == ["running", "skipped", "skipped", "skipped"], lines
    (runner,) = (program for program, line in lines.items() if line.startswith("running"))
    runner.send("succeed")
    assert runner.said() == "ran"
    assert [program.said() for program in [once(language, name) for language in NEEDS]] == ["skipped false"] * 4


def test_job_with_retry_passes_through_all_languages_in_one_window(start_in, cluster, name):
    programs = []
    for language in NEEDS:
        programs.append(start_in(language, "once", name, *YEARLY["schedule"], "true", TTL_S * 1000, 120_000))
        await_callers(cluster, name, len(programs))
    windows = set()
    for program in programs:
        word, _, window = program.said().split()
        assert word == "running"
        windows.add(window)
        program.process.kill()
    assert len(windows) == 1


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_leader_of_each_language_is_replaced_within_twice_its_ttl(start_in, cluster, name, fault):
    candidates = []
    for language in [*NEEDS, "go"]:
        candidates.append((language, start_in(language, "lead", name, language, TTL_S * 1000)))
        await_callers(cluster, name, len(candidates))
    token = int(candidates[0][1].said().removeprefix("leading "))
    for place, (language, leader) in enumerate(candidates[:-1]):
        assert state(cluster, name)["holders"][0]["metadata"] == language
        assert not any(program.has_said_more() for _, program in candidates[place:])
        leader.process.send_signal(fault)
        failed_at = time.monotonic()
        earlier, token = token, int(candidates[place + 1][1].said().removeprefix("leading "))
        assert time.monotonic() - failed_at < 2 * TTL_S, language
        assert token > earlier
        if fault == signal.SIGSTOP:
            leader.process.send_signal(signal.SIGCONT)
            assert leader.said() == "lost", language


def await_callers(cluster, name, count):
    def has_all():
        lock = state(cluster, name)
        return lock["holder_count"] + lock["waiters"] == count

    wait_until(has_all, f"{count} callers", PATIENCE_S)
