"""The documented commands install the current code from git, and a checkout builds alone."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.support.optional import needs
from tests.support.sources import copy_checkout
from tests.system.released.checkout import require_commit

from .fresh import ROOT, TIMEOUT_S, Fresh, python_3_11, run

pytestmark = [pytest.mark.long, pytest.mark.timeout(TIMEOUT_S)]


def run_documented(fresh: Fresh, commands: str, **variables: str) -> str:
    """Run commands from a page in ``fresh``, with this repository as their URL."""
    commands = commands.replace("/PATH/TO/CLONE", quote(str(ROOT)))
    return fresh.run("sh", "-c", f"PATH={fresh.bin}:$PATH\n{commands}", **variables)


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
    clone = copy_checkout(tmp_path / "clone")
    run_documented(fresh, f"cd '{clone}'\n" + refusal.partition("needs more packages: ")[2])
    assert "Usage" in fresh.run(fresh.bin / "holdfast", "--help")


@needs("make", python_3_11)
def test_make_proto_reproduces_the_stubs(tmp_path: Path) -> None:
    def stubs(root: Path) -> dict[str, str]:
        return {path.name: path.read_text() for path in root.glob("clientsdk/holdfast/v1/*_pb2*")}

    require_commit("HEAD")
    for path in copy_checkout(tmp_path).glob("clientsdk/holdfast/v1/*_pb2*"):
        path.unlink()
    run("make", "--old-file=.venv/installed", f"BIN='{Path(sys.executable).parent}'", "proto", cwd=tmp_path)
    assert stubs(tmp_path) == stubs(ROOT)
