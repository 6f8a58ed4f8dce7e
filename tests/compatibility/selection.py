"""Compares the tests of a release with those of newer releases and of the checkout."""

from __future__ import annotations

import io
import re
import subprocess
import tarfile
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path, PurePosixPath

from .forms import Files, definitions, forms_in, is_test_file

COMPARED = ("tests", "docs", "*.md")


@cache
def released_files(checkout: Path, revision: str) -> Files:
    archive = subprocess.check_output(["git", "archive", revision, "--", *COMPARED], cwd=checkout)
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        return {file.name: files.extractfile(file).read() for file in files if file.isfile()}


def current_files(checkout: Path) -> Files:
    """Return the files that git does not ignore, committed or not."""
    command = ["git", "ls-files", "-z", "-co", "--exclude-standard", "--", *COMPARED]
    paths = subprocess.check_output(command, cwd=checkout, text=True).split("\0")
    return {path: (checkout / path).read_bytes() for path in paths if (checkout / path).is_file()}


def find_edited(
    files: Files, paths: Iterable[str], newer: Iterable[tuple[Files, Callable[[str], bool]]]
) -> dict[str, bool]:
    """Return for each test function in ``paths`` whether no newer tree runs it in the same form.

    Each newer tree comes with a function that returns whether a file or a test of that tree runs.
    """
    forms = dict(test for path in paths if is_test_file(path) for test in forms_in(files, path))
    edited = forms
    for tree, runs in newer:
        names = {test.rpartition("::")[2].encode() for test in edited}
        # Parsing is slow, and few tests remain after the first tree.
        candidates = [
            path
            for path, source in tree.items()
            if is_test_file(path) and runs(path) and not names.isdisjoint(re.findall(rb"\btest\w*", source))
        ]
        known = {form for path in candidates for test, form in forms_in(tree, path) if runs(test)}
        edited = {test: form for test, form in edited.items() if form not in known}
    return {test: test in edited for test in forms}


def changed_helpers(files: Files, paths: Iterable[str], newer: Files) -> list[str]:
    """Return the helper files among ``paths`` whose code ``newer`` does not have, at any path."""

    def code(tree: Files, path: str) -> set[str]:
        return {each.code for found in definitions(path, tree[path]).values() for each in found} - {""}

    def is_kept(path: str) -> bool:
        """Return whether a module has only moved, or gained definitions."""
        namesakes = (each for each in newer if PurePosixPath(each).name == PurePosixPath(path).name)
        return path.endswith(".py") and any(code(files, path) <= code(newer, each) for each in namesakes)

    contents = set(newer.values())
    return [path for path in paths if not (is_test_file(path) or files[path] in contents or is_kept(path))]
