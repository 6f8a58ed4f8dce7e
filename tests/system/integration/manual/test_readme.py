"""The examples in the README and the SDK's guide and reference run as written, against a local cluster."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys

import pytest

from tests.support.optional import needs
from tests.system.integration.examples import BIN, ROOT, blocks, outputs, run

pytestmark = pytest.mark.suite("test")

README = (ROOT / "README.md").read_text()
SDK = (ROOT / "docs" / "guide" / "sdk.md").read_text() + (ROOT / "docs" / "reference" / "sdk.md").read_text()
TESTING = "\n".join(
    page.read_text() for page in (ROOT / "docs/internals/testing.md", *sorted(ROOT.glob("tests/*/README.md")))
)


@pytest.mark.long
@needs("make")
@pytest.mark.parametrize("line", [line for block in blocks(TESTING, "") for line in block.splitlines()])
def test_commands_on_testing_page_exist(line: str) -> None:
    """Long-running commands are only run with ``make -n`` or ``--help``."""
    command = line.partition("#")[0].replace(".venv/bin/", "").strip()
    if command.startswith("make "):
        command = command.replace("make ", "make -n ", 1)
    elif "tests.simulation replay" not in command:
        command += " --help"
    done = subprocess.run(command, shell=True, cwd=ROOT, capture_output=True, text=True, timeout=50, check=False)
    assert done.returncode == 0, done.stderr


def test_readme_command_runs_program_under_lock(settings: dict[str, str]) -> None:
    (command,) = blocks(README, "sh")
    program, *arguments = shlex.split(command)
    assert re.fullmatch(r"token \d+\n", run([str(BIN / program), *arguments], settings))


def test_readme_program_prints_shown_output(settings: dict[str, str]) -> None:
    (program,), (shown,) = blocks(README, "python"), blocks(README, "text")
    assert re.fullmatch(re.sub(r"\d+", r"\\d+", shown), run([sys.executable, "-c", program], settings))


SAID = [
    r"token \d+ remaining 30\nheld True \S+\ntried True\n",
    r"lost STOLEN maintenance\n",
    r"token \d+\n",
    r"stopped\n",
    r"shipping 7 with token \d+\n",
    r"\{'token': \d+\}\n",
    r"\{'token': \d+\}\n",
    r"held 100\n",
    r"holder b'ada'\ncheck True\nnames \['reports/1'\]\n",
    r"renewed for (5\d|60) seconds\na released lock cannot be renewed\n",
    r"reindexing with token \d+\nediting with token \d+\n",
    r"held True 0\n",
    r"paused False\n",
    r"holdfast acquire\nholdfast release\ncheckout\n",
]


@pytest.mark.long
@pytest.mark.parametrize(("number", "said"), list(enumerate(SAID)))
def test_sdk_guide_programs_print_expected_output(settings: dict[str, str], number: int, said: str) -> None:
    programs = blocks(SDK, "python")
    assert len(programs) == len(SAID)
    assert re.fullmatch(said, run([sys.executable, "-c", programs[number]], settings))


def test_sdk_reference_shows_expected_output_of_lock_id_example() -> None:
    (shown,) = outputs("docs/reference/sdk.md", "Renew and release by LockID")
    assert any(re.fullmatch(said, shown) for said in SAID)
