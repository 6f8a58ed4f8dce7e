"""Extract an earlier release from git, so that it can run alongside the current code."""

from __future__ import annotations

import fcntl
import io
import os
import py_compile
import shutil
import subprocess
import sys
import tarfile
from functools import partial
from importlib.util import cache_from_source
from pathlib import Path

from tests.support.optional import require

RELEASE_0_5 = "c3ce5846"
RELEASE_0_11 = "c210ca5d"
"""The newest release that does not support the serving level."""
LAST_RELEASE = "35ed18f9"
"""The last release. Only its programs and servers must work beside the current code."""
ROOT = Path(__file__).parents[3]


def check_out(revision: str, directory: Path) -> Path:
    """Extract the files of a revision into ``directory``. Skip the test if git does not have the revision."""
    require_commit(revision)
    _extract(revision, directory)
    # Each process of the release would otherwise spend seconds on compiling the same modules.
    shutil.copytree(_bytecode_of(revision, directory), directory, dirs_exist_ok=True)
    return directory


def _extract(revision: str, directory: Path) -> None:
    archive = subprocess.run(["git", "archive", revision], cwd=ROOT, capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as tree:
        tree.extraction_filter = getattr(tarfile, "data_filter", None)  # Debian 12's Python 3.11.2 has no filters.
        tree.extractall(directory)


def _bytecode_of(revision: str, tree: Path) -> Path:
    """Return a folder with the bytecode of the revision's packages. It fits every tree, as git fixes their times."""
    folder = ROOT / "build" / "bytecode" / f"{revision}-{sys.implementation.cache_tag}"
    folder.mkdir(parents=True, exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not any(folder.iterdir()):
            for source in tree.glob("*/holdfast*/**/*.py"):
                py_compile.compile(str(source), cache_from_source(str(folder / source.relative_to(tree))), quiet=2)
    return folder


def require_commit(revision: str) -> None:
    """Skip the test unless git is installed and this source tree is a checkout that has the revision."""
    require("git", partial(_why_unknown, revision))


def _why_unknown(revision: str) -> str:
    if not (ROOT / ".git").exists():  # Git would otherwise use a repository that encloses this directory.
        return f"this source tree is not a git checkout: clone the repository to get the commit {revision}"
    found = subprocess.run(["git", "cat-file", "-e", revision], cwd=ROOT, capture_output=True, check=False)
    return f"this checkout does not have the commit {revision}: clone it with its history" if found.returncode else ""


def environment_of(tree: Path) -> dict[str, str]:
    """Return an environment in which the packages in ``tree`` take precedence over the installed ones."""
    sources = [str(tree / part) for part in ("clientsdk", "infra", "router", "shard", ".")]
    return {**os.environ, "PYTHONPATH": os.pathsep.join(sources)}
