"""A short headless Locust run against a real cluster, and the option checks of its runner."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec
import pytest

from loadtests.locust import run
from loadtests.locust.figures import Figures
from loadtests.locust.verdict import verbs_of

SECONDS = 2


@pytest.mark.long
def test_two_scenarios_on_two_interfaces_produce_a_report_without_failures(tmp_path: Path) -> None:
    words = ["--scenario", "hot,sessions", "--through", "sdk,http", "--users", "8", "--seconds", str(SECONDS)]
    made = run.run(run.parse_options([*words, "--shape", "soak"]), tmp_path)
    figures = msgspec.json.decode((tmp_path / "figures.json").read_bytes(), type=Figures)
    assert made.failed == 0, (tmp_path / "locust.log").read_text()
    assert (figures.scenario, figures.through, figures.shape) == ("hot, sessions", "sdk, http", "soak")
    verbs = verbs_of(figures.rows)
    for verb in ("acquire", "release", "open session", "end session"):
        assert verbs[verb].done, f"no user completed {verb}"
    seen = {each.process for each in figures.used}
    assert seen == {"router", "node 1", "node 2", "node 3", "locust 1", "clients 1", "others"}
    assert "<html" in (tmp_path / "locust.html").read_text()


@pytest.mark.long
def test_fleet_is_served_locally_only_with_cache_and_agents(tmp_path: Path) -> None:
    made = run.run(run.parse_options(["--scenario", "fleet", "--users", "8", "--seconds", "10"]), tmp_path)
    page = (tmp_path / "report.md").read_text()
    assert made.failed == 0, page
    shares = re.findall(r"(?m)^\| with.*? \| ([\d.]+\.\d) \| ([\d.]+) \|", page)
    assert [[float(share) > 0 for share in row] for row in shares] == [[True, True], [False, False]], page


@pytest.mark.long
def test_bulk_users_acquire_and_release_sets_without_a_violation(tmp_path: Path) -> None:
    words = ["--scenario", "bulk", "--users", "4", "--seconds", str(SECONDS), "--shape", "soak"]
    made = run.run(run.parse_options(words), tmp_path)
    verbs = verbs_of(msgspec.json.decode((tmp_path / "figures.json").read_bytes(), type=Figures).rows)
    assert made.failed == 0, (tmp_path / "locust.log").read_text()
    assert verbs["acquire all"].done
    assert verbs["release all"].done


@pytest.mark.parametrize("words", ["fleet,hot", "fleet --through http", "fleet --tenants 1", "fleet --seconds 9"])
def test_fleet_scenario_rejects_options_that_it_cannot_measure(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        run.parse_options(["--scenario", *words.split()])
    assert "the fleet scenario" in capsys.readouterr().err


def test_noisy_scenario_requires_two_tenants(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        run.parse_options(["--scenario", "noisy", "--tenants", "1"])
    assert "needs --tenants 2" in capsys.readouterr().err


def test_unknown_scenario_is_named_in_the_error(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        run.parse_options(["--scenario", "hot,warm"])
    assert re.search(r"list of uncontended, hot, .*, got 'warm'", capsys.readouterr().err)
