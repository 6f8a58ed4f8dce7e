"""The documented commands install the current code and an earlier release from git, and a checkout builds alone."""

from __future__ import annotations

import re
import sys
import zipfile
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.support.optional import needs
from tests.support.sources import copy_checkout
from tests.system.integration.examples import blocks
from tests.system.released.checkout import RELEASE_0_6, require_commit

from .fresh import ROOT, TIMEOUT_S, Fresh, python_3_11, run

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT_S)]


def run_documented(fresh: Fresh, commands: str, **variables: str) -> str:
    """Run commands from a page in ``fresh``, with this repository as their URL."""
    commands = commands.replace("/PATH/TO/CLONE", quote(str(ROOT)))
    return fresh.run("sh", "-c", f"PATH={fresh.bin}:$PATH\n{commands}", **variables)


def write_unusable_setuptools(folder: Path) -> None:
    """Write the wheel of a future setuptools that builds nothing."""
    with zipfile.ZipFile(folder / "setuptools-999-py3-none-any.whl", "w") as wheel:
        wheel.writestr("setuptools-999.dist-info/METADATA", "Metadata-Version: 2.1\nName: setuptools\nVersion: 999\n")
        wheel.writestr("setuptools-999.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr("setuptools-999.dist-info/RECORD", "")


@pytest.mark.parametrize("variables", [{}, {"HOLDFAST_COMPILE": "1", "HOLDFAST_PURE_PYTHON": "1"}], ids=str)
def test_uncompiled_build_needs_no_mypy_and_uses_nothing_deprecated(tmp_path: Path, variables: dict[str, str]) -> None:
    log = tmp_path / "pip.log"
    run(sys.executable, "-m", "pip", "wheel", "--log", log, "--no-deps", ROOT, cwd=tmp_path, **variables)
    (wheel,) = tmp_path.glob("*.whl")
    assert wheel.name.endswith("-py3-none-any.whl")
    assert "Collecting setuptools" in log.read_text()
    assert "Collecting mypy" not in log.read_text()
    assert re.findall(r".*Setuptools\w*Warning.*", log.read_text()) == []


def test_documented_git_command_installs_sdk_and_printed_hint_adds_command_line(tmp_path: Path) -> None:
    require_commit("HEAD")
    fresh = Fresh(tmp_path)
    (pinned,) = re.findall(r"(?m)^pip install .+git\+.+", (ROOT / "docs/guide/install.md").read_text())
    run_documented(fresh, re.sub(r"\[cli]|@\w+", "", pinned))  # Only the SDK, and from today's commit.
    refusal = fresh.run("sh", "-c", f"! {fresh.bin}/holdfast --help 2>&1")
    fresh.run("sh", "-c", refusal.partition("needs more packages: ")[2])
    assert "Usage" in fresh.run(fresh.bin / "holdfast", "--help")


def test_documented_commands_install_earlier_release_although_newest_setuptools_cannot(tmp_path: Path) -> None:
    require_commit(RELEASE_0_6)
    fresh = Fresh(tmp_path)
    write_unusable_setuptools(tmp_path)
    (commands,) = blocks((ROOT / "docs/upgrades/from-0.6.md").read_text().partition("## Install an")[2], "shell")
    variables = {"PIP_FIND_LINKS": str(tmp_path), "PIP_NO_CACHE_DIR": "1"}
    refusal = run_documented(fresh, f"! {commands.splitlines()[-1]} 2>&1", **variables)
    assert "setuptools.build_meta" in refusal or "No module named 'setuptools'" in refusal
    run_documented(fresh, commands, **variables)
    assert fresh.run(fresh.bin / "python", "-c", "import holdfast; print(holdfast.__version__)") == "0.6.0\n"


@needs("make", python_3_11)
def test_make_proto_reproduces_the_stubs(tmp_path: Path) -> None:
    def stubs(root: Path) -> dict[str, str]:
        return {path.name: path.read_text() for path in root.glob("clientsdk/holdfast/v1/*_pb2*")}

    require_commit("HEAD")
    for path in copy_checkout(tmp_path).glob("clientsdk/holdfast/v1/*_pb2*"):
        path.unlink()
    run("make", "--old-file=.venv/installed", f"BIN='{Path(sys.executable).parent}'", "proto", cwd=tmp_path)
    assert stubs(tmp_path) == stubs(ROOT)
