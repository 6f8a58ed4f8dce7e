"""Short runs of ``make recipes``, and its checks for violated guarantees."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from holdfast._client.recipes.claims import Claim
from holdfast.cluster import LocalCluster, Shape
from loadtests.recipes import claims, leader, lock_sets, once, tree
from loadtests.recipes.__main__ import conclude, main
from loadtests.recipes.leader import Term
from loadtests.recipes.lock_sets import Grant
from loadtests.recipes.once_host import ONCE, RETRY, TRY_LOCK, Run
from tests.support.postgresql_server import needs_postgresql


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(shape=Shape(groups=lock_sets.GROUPS)) as cluster:
        yield cluster


@needs_postgresql
@pytest.mark.long
def test_unfinished_work_is_reported_only_for_the_claim_method_that_left_it(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    done = Claim.done
    monkeypatch.setattr(
        Claim, "done", lambda claim, wait: claim.release() if wait and "{" in claim.name else done(claim)
    )
    report = claims.measure(cluster, orders=12, workers=4, processes=[2], repetitions=1)
    assert report.tables[0].row_count == len(claims.METHODS)
    assert {line.partition(": ")[0] for line in report.broken} == {'claim_any, "{orders}/"'}


@pytest.mark.long
def test_measurements_of_lock_sets_tree_locks_and_elections_find_no_violations(
    cluster: LocalCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    assert conclude(lock_sets.measure(cluster, clients=3, processes=2, pools=[5], seconds=0.05)) == 0
    assert conclude(tree.measure(cluster, depth=1, turns=1)) == 0
    assert conclude(leader.measure(cluster, terminations=2, kills=0, ttl=60)) == 0
    cells = {cell.strip() for cell in capsys.readouterr().out.split("|")}
    assert {"lock_all", "sorted by hand", "tree=True", "SIGTERM"} <= cells


def test_window_without_exactly_one_completed_run_is_reported() -> None:
    runs = [Run(job, host, 1, False) for job in (ONCE, TRY_LOCK) for host in (0, 1)]
    runs += [Run(ONCE, 0, 2, False), Run(RETRY, 0, 1, True), Run(RETRY, 1, 1, False), Run(RETRY, 0, 2, True)]
    report = once.violations(runs, range(1, 3), "")
    assert report.broken == [f"{ONCE}: 2 runs in window 1", f"{RETRY}: 0 runs in window 2"]
    assert conclude(report) == 1


def test_work_items_that_were_repeated_or_missed_are_reported() -> None:
    assert claims.violations([0, 2, 2], 3) == ["order 1 was handled 0 times", "order 2 was handled 2 times"]


def test_overlapping_holds_stale_tokens_and_starvation_are_reported() -> None:
    greedy = [Grant(at, at, at + 0.5, {"a": at}) for at in range(99)]
    assert lock_sets.violations([greedy, [Grant(0, 3.1, 3.2, {"a": 3, "b": 1})]]) == [
        "a had two holders",
        "a had token 3 after 3",
        "a client starved: 1 grants, where the mean is 50",
    ]


def test_overlapping_and_late_leaders_are_reported() -> None:
    assert leader.violations(Term(0, 7), 2, Term(1, 6), 5) == ["there were two leaders", "token 6 came after 7"]
    assert leader.violations(Term(0, 7), 2, Term(8, 8), 5) == ["there was no leader for 6.0 s"]


def test_measurement_of_the_once_recipe_needs_at_least_one_time_window(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main(["once", "--windows", "0"])
    assert "above 0" in capsys.readouterr().err
