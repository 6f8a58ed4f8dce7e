"""Every test belongs to a stage of CI, and the thinned run still covers each scenario and each holder."""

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


def test_every_test_has_a_suite_that_a_stage_runs():
    files = [file.relative_to(suites.HERE).as_posix() for file in suites.HERE.rglob("test_*.py")]
    needed = {suites.suite_of(file, markers) for file in files for markers in ([], ["needs"], ["long"])}
    targets = " ".join(re.findall(r"\b(?:run|as_ordinary_user make) ([\w -]+)", "".join(STAGES.values()))).split()
    assert needed <= set(targets)


@needs("make")
@pytest.mark.parametrize("suite", suites.SUITES)
def test_make_target_runs_its_whole_suite(suite):
    selection = re.sub(r".* -m pytest| -n \d| --(dist |timeout=|durations=)\w+", "", planned(suite).splitlines()[-1])
    folders = " ".join(f"tests/{folder.rstrip('/')}" for folder in suites.LONG.get(suite, ()))
    assert selection.strip() in (f"--suite {suite}", f"-m 'not soak' {folders}")


def test_default_run_and_workflow_have_every_stage():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    assert workflow["jobs"]["ci"]["strategy"]["matrix"]["stage"] == list(STAGES)
    assert sorted(" ".join(re.findall(r'\bstages ([a-z ]+)"?', SCRIPT.partition("# All stages")[2])).split()) == sorted(
        STAGES
    )


def test_unknown_stage_is_rejected_with_the_known_ones():
    done = subprocess.run([ROOT / ".ci/run", "tset"], capture_output=True, text=True, timeout=30, check=False)
    assert done.returncode == 2
    assert " ".join(STAGES) in done.stderr


def test_suites_list_only_existing_tests():
    for entry in (*suites.INTEGRATION, *suites.END_TO_END):
        path, _, test = entry.partition("::")
        assert (suites.HERE / path).exists(), entry
        assert not test or f"def {test.partition('[')[0]}(" in (suites.HERE / path).read_text(), entry


def test_sample_has_each_scenario_and_each_way_to_hold_a_lock():
    test = "tests/system/holders/test_contract.py::test_holder_keeps_the_contract"
    long = {f"{test}[{s.id}-{way.id}]": (s.id, way.id) for s, way in combinations() if not (s.is_fast and way.is_fast)}
    assert sample(long) == sample(reversed(long))
    runs = Counter(part for each in sample(long) for part in enumerate(long[each]))
    assert {part for pair in long.values() for part in enumerate(pair) if runs[part] < 2} == set()
