"""Builds a source tree with the tests and docs of a release, and the product of the current checkout."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.sources import PRODUCT

PACKAGES = ("holdfast", "holdfast_router", "holdfast_shard")


class SetupError(Exception):
    """The release's tests cannot run against the current code."""


def build_tree(checkout: Path, revision: str, tree: Path) -> None:
    """Clone ``revision`` into ``tree``, and replace its product with the files in ``checkout``, committed or not."""
    try:
        # A clone, unlike an archive, lets the release's tests extract still older releases.
        _run("git", "clone", "--shared", "--no-checkout", checkout, tree)
        _run("git", "checkout", "--detach", revision, cwd=tree)
    except SetupError as error:
        raise SetupError(
            f"The compatibility tests need git and the commit {revision}. "
            f"Clone the repository with its history, or run 'git fetch --unshallow'.\n{error}"
        ) from None
    for path in _product_files(tree):
        (tree / path).unlink()
    for path in _product_files(checkout):
        (tree / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(checkout / path, tree / path)
    (tree / ".venv").symlink_to(sys.prefix)  # commands in the docs start with .venv/bin


def verify_tree(checkout: Path, tree: Path) -> None:
    """Raise ``SetupError`` unless programs that run in ``tree`` get the code of ``checkout``."""
    # Tests read the clients for other languages from the tree.
    if _contents(tree) != _contents(checkout):
        raise SetupError(f"The product files in {tree} must equal those in {checkout}. Did they just change?")
    # Tests start Python programs and servers with this interpreter, and commands with the script beside it.
    launchers = (
        (sys.executable, "-c", f"import {', '.join(PACKAGES)}"),
        (Path(sys.executable).with_name("holdfast"), "--version"),
    )
    for command in launchers:
        log = _run(*command, cwd=tree, PYTHONVERBOSE="1")
        packages = re.findall(rf"(?m)^# .*?(?:matches|from) (/.*/(?:{'|'.join(PACKAGES)}))/__init__\.py$", log)
        folders = {Path(package).resolve().parent for package in packages}
        if not folders or not folders <= {checkout.resolve() / part for part in PRODUCT}:
            raise SetupError(
                f"{command[0]} must import Holdfast from {checkout}, got {packages}. "
                "Unset PYTHONPATH, or run 'make clean install'."
            )


def _product_files(root: Path) -> list[Path]:
    """List the product's files, except for the READMEs, whose examples must remain those of the release."""
    files = (file for part in PRODUCT for file in (root / part).rglob("*") if file.is_file())
    return [file.relative_to(root) for file in files if file.suffix != ".md" and file.parent.name != "__pycache__"]


def _contents(root: Path) -> dict[Path, bytes]:
    return {path: (root / path).read_bytes() for path in _product_files(root)}


def _run(*command: str | Path, cwd: Path | None = None, **variables: str) -> str:
    """Run a command, and return its standard error."""
    try:
        done = subprocess.run(command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True, check=False)
    except OSError as error:
        raise SetupError(str(error)) from None
    if done.returncode:
        raise SetupError(done.stderr.strip())
    return done.stderr
