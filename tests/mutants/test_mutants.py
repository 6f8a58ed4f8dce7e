"""Tests that every mutant finds its patch target, every guarantee has a mutant, and catches are reported correctly."""

from __future__ import annotations

import contextlib
import inspect
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.mutants.catalogue import MUTANTS, mutant
from tests.mutants.catching import Catch, Result, catch, trouble_without_mutant
from tests.mutants.mutant import Mutant, Promise, Selection, Simulation
from tests.mutants.progress import Saved
from tests.mutants.table import markdown
from tests.shard.raft.regressions import ROWS
from tests.support.sources import ROOT

SAMPLE = ["layout: a newcomer is withdrawn at once", "backup: a slot may be in no snapshot"]
"""Mutants that one quick test file catches. ``make mutants`` runs all of them, which takes minutes."""
CHECKERS = (
    "tests/simulation/",
    "tests/shard/machine/test_model.py",
    "tests/system/holders/",
    "tests/shard/raft/test_random_schedules.py",
    "tests/shard/raft/test_membership_schedules.py",
    "tests/agent/test_schedules.py",
    "tests/sdk/core/test_schedules.py",
    "tests/sdk/schedules/",
)
"""The paths of the simulator's tests, the model comparison, the holders suite and the randomized schedules."""


@pytest.mark.parametrize("each", MUTANTS, ids=lambda each: each.name)
def test_mutant_finds_the_code_that_it_patches(each: Mutant, monkeypatch: pytest.MonkeyPatch) -> None:
    each.apply(monkeypatch)
    for owner, name, real in monkeypatch._setattr:
        replacement = inspect.getattr_static(owner, name, None)
        if inspect.isfunction(real) and inspect.isfunction(replacement):
            assert accepts_all_parameters(replacement, real), f"the parameters of {real.__qualname__} have changed"


def accepts_all_parameters(replacement: Callable[..., object], real: Callable[..., object]) -> bool:
    """Return whether a call with all parameters of ``real``, the last few of them by name, fits ``replacement``."""
    parameters = inspect.signature(real).parameters.values()
    if any(each.kind == each.VAR_POSITIONAL for each in parameters):
        return True
    names = [each.name for each in parameters if each.kind != each.VAR_KEYWORD]
    for count in range(len(names) + 1):
        with contextlib.suppress(TypeError):
            inspect.signature(replacement).bind(*names[:count], **dict.fromkeys(names[count:]))
            return True
    return False


def test_mutant_names_are_unique_and_their_test_files_exist() -> None:
    assert len({each.name for each in MUTANTS}) == len(MUTANTS) >= 40
    for each in MUTANTS:
        files = [file for catcher in each.caught_by if isinstance(catcher, Selection) for file in catcher.files]
        assert files
        assert all((ROOT / file).exists() for file in files)


def test_there_is_a_mutant_for_every_guarantee_and_every_known_pysyncobj_defect() -> None:
    broken = {each.breaks for each in MUTANTS}
    assert broken == {*Promise, *(row.name for row in ROWS)}


def proves_a_checker(each: Mutant) -> bool:
    return any(
        isinstance(catcher, Simulation) or any(file.startswith(CHECKERS) for file in catcher.files)
        for catcher in each.caught_by
    )


def test_every_mutant_has_a_reason_to_be_kept() -> None:
    defects = {row.name for row in ROWS}
    counts = Counter(each.breaks for each in MUTANTS if not each.undoes_default)
    unneeded = [
        each.name
        for each in MUTANTS
        if not (proves_a_checker(each) or each.breaks in defects or each.removes_guard or each.undoes_default)
        and counts[each.breaks] > 1
    ]
    assert not unneeded, "delete these mutants and keep their tests (see tests/mutants/README.md)"


@pytest.mark.long
@pytest.mark.parametrize("name", SAMPLE)
def test_sampled_mutant_is_caught(name: str) -> None:
    result = catch(mutant(name))
    assert result.catches, result.survived


def made_up(tmp_path: Path, body: str) -> str:
    file = tmp_path / "test_made_up.py"
    file.write_text(f"def test_made_up():\n    {body}\n")
    return str(file)


@pytest.mark.long
def test_selected_tests_that_fail_without_any_mutant_are_reported(tmp_path: Path) -> None:
    assert "fails without any mutant" in trouble_without_mutant(made_up(tmp_path, "assert 1 == 2"))


@pytest.mark.long
def test_selection_that_matches_no_tests_is_reported(tmp_path: Path) -> None:
    (tmp_path / "test_empty.py").write_text("")
    assert "has no tests" in trouble_without_mutant(str(tmp_path / "test_empty.py"))


@pytest.mark.parametrize("body", ["pass", "None.no_such_method()"], ids=["no test fails", "the mutant is mistaken"])
@pytest.mark.long
def test_uncaught_mutant_is_reported_as_survivor(tmp_path: Path, body: str) -> None:
    selection = Selection((made_up(tmp_path, body),))
    survivor = Mutant(MUTANTS[0].name, Promise.KEPT, MUTANTS[0].apply, (selection,))
    result = catch(survivor)
    assert result.catches == ()
    assert any("AttributeError" in what for what in result.survived) == (body != "pass")
    assert "SURVIVED" in markdown([result])


@pytest.mark.long
@pytest.mark.parametrize(("check", "is_caught"), [("not pytestconfig.getoption('--mutant')", True), ("False", False)])
def test_long_test_catches_a_mutant_only_if_it_passes_without_it(tmp_path: Path, check: str, is_caught: bool) -> None:
    file = tmp_path / "test_long.py"
    file.write_text(f"import pytest\n@pytest.mark.long\ndef test_long(pytestconfig):\n    assert {check}\n")
    assert trouble_without_mutant(str(file)) == ""
    result = catch(Mutant(MUTANTS[0].name, Promise.KEPT, MUTANTS[0].apply, (Selection((str(file),)),)))
    assert bool(result.catches) == is_caught, result.survived
    assert any("without the mutant" in what for what in result.survived) != is_caught


def test_report_table_escapes_pipes_in_test_names() -> None:
    result = Result(MUTANTS[0], (Catch("tests/test_x.py::test_y[a|b]", "3 tests", ""),), (), 1.0)
    assert "| test_x.py::test_y[a\\|b] | 3 tests | 1.0 |" in markdown([result])


def test_resumed_run_keeps_only_catches_and_only_for_the_same_sources(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.mutants.progress.digest_of", lambda _: "before")
    caught, saved = Result(MUTANTS[0], (Catch("test", "1 tests", "why"),), (), 1.0), Saved(tmp_path / "saved")
    saved.add_passed("tests/test_x.py")
    saved.add(caught)
    saved.add(Result(MUTANTS[1], (), ("3 tests passed",), 1.0))
    resumed = Saved(tmp_path / "saved")
    assert (resumed.passed, resumed.results) == ({"tests/test_x.py"}, {MUTANTS[0].name: caught})
    monkeypatch.setattr("tests.mutants.progress.digest_of", lambda _: "after")
    changed = Saved(tmp_path / "saved")
    assert (changed.passed, changed.results) == (set(), {})


def test_unknown_mutant_name_is_rejected() -> None:
    with pytest.raises(LookupError, match="no mutant is called 'x'"):
        mutant("x")
