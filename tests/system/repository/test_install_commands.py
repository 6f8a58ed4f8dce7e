"""The install commands in pages and source files name a source and existing extras, and make installs what it needs."""

from __future__ import annotations

import os
import re
import subprocess
import tomllib
from pathlib import Path

import pytest

from tests.support.optional import needs

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
FOLDERS = ("clientsdk", "docs", "infra", "loadtests", "router", "shard")
FILES = [
    *ROOT.glob("*.md"),
    ROOT / "Makefile",
    *(
        file
        for folder in FOLDERS
        for file in (ROOT / folder).rglob("*")
        if file.suffix in (".md", ".rst", ".py", ".js", ".html", ".sh", ".yaml") or file.name == "Dockerfile"
    ),
]
COMMAND = re.compile(r"(?:\bpip3? install|\bpipx install|\buv add|\bpoetry add|\$\(INSTALL\))\s([^`\n]*)")
BY_NAME = re.compile(r"""(?:^|[\s'"])holdfast(?:[-_]locks)?+(?:\[[^]]*\])?+(?! @ |[\w/.-])""")
"""A requirement that pip would look up on PyPI, which does not have this package."""


def faults(text: str) -> list[str]:
    found = []
    for arguments in COMMAND.findall(text):
        lists = re.findall(r"(?:\.|holdfast-locks)\[([\w,]+)\]", arguments)
        extras = {extra for each in lists for extra in each.split(",")}
        if BY_NAME.search(arguments.partition(" # ")[0]) or extras - PROJECT["project"]["optional-dependencies"].keys():
            found.append(arguments)
    return found


@pytest.mark.parametrize("wrong", ["holdfast", "-U holdfast-locks", "'holdfast-locks[cli]'", "'.[no_such_extra]'"])
def test_check_finds_commands_that_cannot_work(wrong: str) -> None:
    assert faults(f"Run `pip install {wrong}`.") == [wrong]


def test_install_commands_name_a_source_and_existing_extras() -> None:
    assert [f"{file.relative_to(ROOT)}: {fault}" for file in FILES for fault in faults(file.read_text())] == []


def test_pages_that_require_an_extra_show_how_to_install_it() -> None:
    missing = []
    for page in (file for file in FILES if file.suffix in (".md", ".rst")):
        text = page.read_text()
        if re.search(r"`\w+`\s+extra\b|\bextras?\s+`\w+`", text) and not COMMAND.search(text):
            missing.append(str(page.relative_to(ROOT)))
    assert missing == []


def test_default_build_requires_only_setuptools() -> None:
    assert [re.split("[<=>]", each)[0] for each in PROJECT["build-system"]["requires"]] == ["setuptools"]


def planned(*arguments: str) -> str:
    """Return the commands that make would run in a fresh checkout."""
    command = ["make", "--dry-run", "--always-make", "PYTHON=python3", *arguments]  # skips the search for Python
    return subprocess.check_output(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True)


@needs("make")
@pytest.mark.parametrize("target", ["up", "load"])
def test_first_targets_need_no_development_tools_and_compile_only_on_request(target: str) -> None:
    assert not re.search(r"\[[\w,]*\b(dev|load|fuzz)\b|HOLDFAST_COMPILE|compiled-packages", planned(target))
    assert "HOLDFAST_COMPILE=1" in planned(target, "COMPILE=1")


@needs("make")
@pytest.mark.parametrize("target", ["bench", "bulk", "compare", "extent", "failover", "chaos"])
@pytest.mark.long
def test_benchmarks_build_and_run_a_compiled_copy(target: str) -> None:
    assert re.search(r"HOLDFAST_COMPILE=1.*PYTHONPATH=\S+compiled-packages", planned(target), re.DOTALL)
