"""Every test belongs to a stage of CI, and the thinned run still covers each scenario and each holder."""

import json
import re
import subprocess
from collections import Counter

import pytest
import yaml

from tests import suites
from tests.sampling import sample
from tests.support.optional import needs
from tests.support.sources import ROOT
from tests.system.holders.matrix import combinations

from .test_install_commands import planned

SCRIPT = (ROOT / ".ci/run").read_text()
STAGES = dict(re.findall(r"^stage_(\w+)\(\) \{\n(.*?)^\}", SCRIPT, re.MULTILINE | re.DOTALL))
DEFAULT_RUN = SCRIPT.partition('stages "$@"')[2]
EACH_CHANGE = DEFAULT_RUN.partition('[ -n "$sample" ] ||')[0]


def targets_of(stages):
    commands = "".join(STAGES[stage] for stage in stages)
    return set(" ".join(re.findall(r"\b(?:run|as_ordinary_user make) ([\w -]+)", commands)).split())


def stages_in(script):
    return " ".join(re.findall(r"\bstages ([a-z ]+)", script)).split()


def test_every_folder_has_suites_that_a_stage_runs():
    assert all(fast in suites.FAST and long in suites.LONG for fast, long in suites.FOLDERS.values())
    assert all((suites.HERE / folder).is_dir() for folder in suites.FOLDERS)
    assert set(suites.SUITES) <= targets_of(STAGES)


@needs("make")
@pytest.mark.parametrize("suite", suites.SUITES)
def test_make_target_runs_its_whole_suite(suite):
    selection = re.sub(r".* -m pytest| -n \d| --(dist |timeout=|durations=)\w+", "", planned(suite).splitlines()[-1])
    folders = " ".join(f"tests/{folder}" for folder, names in suites.FOLDERS.items() if suite in names)
    assert selection.strip() in (f"--suite {suite}", f"-m 'not soak' {folders}")


def test_full_run_and_workflow_have_every_stage():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    each_change, full = map(json.loads, re.findall(r"\[.*?]", workflow["jobs"]["ci"]["strategy"]["matrix"]["stage"]))
    assert sorted(each_change) == sorted(stages_in(EACH_CHANGE))
    assert full == [f"full {stage}" for stage in STAGES]
    assert sorted(stages_in(DEFAULT_RUN)) == sorted(STAGES)


def test_each_change_runs_the_linters_the_holders_the_wheel_and_the_released_examples():
    targets = targets_of(stages_in(EACH_CHANGE))
    assert {"check", *suites.FAST, "test-long", "holders", "wheel", "compatibility"} <= targets


def test_unknown_stage_is_rejected_with_the_known_ones():
    done = subprocess.run([ROOT / ".ci/run", "tset"], capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 2
    assert " ".join(STAGES) in done.stderr


@pytest.mark.parametrize(
    ("folder", "markers", "suite"),
    [
        ("sdk/core", [], "test"),
        ("sdk/core", [pytest.mark.long], "test-long"),
        ("sdk/kit", [pytest.mark.long], "stores"),
        ("new", [], "test-integration"),
        ("new", [pytest.mark.long], "slow"),
        ("new", [pytest.mark.suite("test")], "test"),
        ("new", [pytest.mark.suite("test"), pytest.mark.long], "slow"),
        ("new", [pytest.mark.suite("test"), pytest.mark.needs("go")], "test-integration"),
        ("new", [pytest.mark.suite("test-long")], "test-integration"),
        ("new", [pytest.mark.suite("test-long"), pytest.mark.long], "test-long"),
        ("new", [pytest.mark.suite("test-long"), pytest.mark.long, pytest.mark.soak], "soak"),
        ("sdk", [pytest.mark.suite("test"), pytest.mark.suite("test-integration")], "test"),
    ],
)
def test_folder_and_markers_decide_the_suite(request, folder, markers, suite):
    assert suites.suite_of(item_in(request, folder, markers)) == suite


def test_unknown_suite_in_a_marker_is_rejected(request):
    with pytest.raises(pytest.UsageError, match="got 'tset'"):
        suites.suite_of(item_in(request, "sdk", [pytest.mark.suite("tset")]))


def item_in(request, folder, markers):
    module = pytest.Module.from_parent(request.session, path=suites.HERE / folder / "test_it.py")
    test = pytest.Function.from_parent(module, name="test_it", callobj=lambda: None)
    for marker in markers:
        test.add_marker(marker)
    return test


def test_suite_markers_stand_in_test_files():
    """``--suite`` imports a file from another suite's folder only if the marker is in its text."""
    helpers = [file for file in suites.HERE.rglob("*.py") if not file.match("test_*.py")]
    assert [file for file in helpers if "mark.suite(" in file.read_text()] == []


def test_sample_has_each_scenario_and_each_way_to_hold_a_lock():
    test = "tests/system/holders/test_contract.py::test_holder_keeps_the_contract"
    long = {f"{test}[{s.id}-{way.id}]": (s.id, way.id) for s, way in combinations() if not (s.is_fast and way.is_fast)}
    assert sample(long) == sample(reversed(long))
    runs = Counter(part for each in sample(long) for part in enumerate(long[each]))
    assert {part for pair in long.values() for part in enumerate(pair) if runs[part] < 2} == set()
