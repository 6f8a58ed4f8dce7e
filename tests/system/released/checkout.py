"""The code of an earlier release, as git has it, run beside today's."""

from __future__ import annotations

import io
import os
import subprocess
import tarfile
from functools import partial
from pathlib import Path

from tests.support.optional import require

FIRST_RELEASE = "f5f1ff9"
LEVEL_2 = "e762c5a"
"""The last whose newest level is 2."""
_ROOT = Path(__file__).parents[3]


def check_out(revision: str, directory: Path) -> Path:
    """Its tree, without a work tree's links to the repository. Skips the test where git does not have it."""
    require("git", partial(_why_unknown, revision))
    archive = subprocess.run(["git", "archive", revision], cwd=_ROOT, capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as tree:
        tree.extractall(directory, filter="data")
    return directory


def _why_unknown(revision: str) -> str:
    found = subprocess.run(["git", "cat-file", "-e", revision], cwd=_ROOT, capture_output=True, check=False)
    return f"this checkout does not have the commit {revision}: clone it with its history" if found.returncode else ""


def environment_of(tree: Path) -> dict[str, str]:
    """In which Python finds the packages of ``tree`` before those that are installed."""
    sources = [str(tree / part) for part in ("clientsdk", "shard", "router", ".")]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(sources)}
