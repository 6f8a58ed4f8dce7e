"""``python -m tests.compatibility [--release VERSION] [--all] [PYTEST OPTIONS]``: run released tests on today's code.

Without ``--release``, the tests of each release run. The version ``newest`` selects the last of ``RELEASES``.
Paths among the options name the release's own files. Without a path, ``PUBLIC_TESTS`` are selected.
Of those, only the functions that were edited later run, unless ``--all`` is given or a node id names them.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import textwrap
import tomllib
from functools import partial
from pathlib import Path

import pytest

from tests.support.sources import PACKAGE_FOLDERS, ROOT

from . import expected_failures, only_edited
from .selection import changed_helpers, current_files, find_edited, released_files
from .tree import SetupError, build_tree, verify_tree

RELEASES = {
    "0.5.0": "c3ce5846",
    "0.6.0": "30d01f5b",
    "0.7.0": "2fac2e1c",
    "0.8.0": "825c0a0c",
    "0.9.0": "52c6bcf7",
    "0.10.0": "7d55e7f1",
}

PUBLIC_TESTS = (
    *(f"tests/{name}" for name in ("sdk", "agent", "cli")),
    *(f"tests/router/{name}" for name in ("sdk", "http", "grpc", "resp", "admin", "operations", "console")),
    *(f"tests/system/{name}" for name in ("contract", "deadlocks", "holders", "integration", "isolation", "languages")),
    "tests/loadtests/test_locust_user.py",
)
"""All tests of everything that a program can import, start or connect to. They also run the examples in the docs."""
COMMON_TESTS = ("protocol", "servers/test_settings.py")
"""Further such tests, which are in ``tests/common`` from 0.7.0 on, and in ``tests`` before."""
PUBLIC_PATHS = (*PUBLIC_TESTS, *(f"{folder}/{name}" for folder in ("tests", "tests/common") for name in COMMON_TESTS))
HOLDERS = "tests/system/holders/"
"""The newest release's tests in this folder always run, because their scenarios are in helper files."""

HERE = Path(__file__).parent


def with_aliases(path: str) -> str:
    """Return a ``PYTHONPATH`` with which every process has the private names that the released tests use."""
    return os.pathsep.join(filter(None, (str(HERE / "aliases"), path)))


def is_public(path: str) -> bool:
    return f"{path}/".startswith(tuple(f"{each}/" for each in PUBLIC_PATHS))


def must_pass(failures: set[str], test: str) -> bool:
    """Return whether a release's file or test is public and not among its expected failures."""
    return is_public(test.partition("::")[0]) and test not in failures


def select_tests(version: str) -> dict[str, bool]:
    """Return for each public test function of a release whether it runs, and print what the comparison cannot cover."""
    versions, listed = list(RELEASES), tomllib.loads(expected_failures.LIST.read_text())
    newer = []
    for each in versions[versions.index(version) + 1 :]:
        failures = {test for entry in listed.get(each, []) for test in entry["tests"]}
        newer.append((released_files(ROOT, RELEASES[each]), partial(must_pass, failures)))
    newer.append((current_files(ROOT), lambda _: True))
    files = released_files(ROOT, RELEASES[version])
    selected = find_edited(files, filter(is_public, files), newer)
    if version == versions[-1]:
        selected |= {test: True for test in selected if test.startswith(HOLDERS)}
    print(f"{sum(selected.values())} of the {len(selected)} public test functions of {version} are selected.")

    shared = ("tests", "tests/router", "tests/common", "tests/system", "tests/shard/machine", "tests/shard/node")
    paths = [
        path
        for path in files
        if is_public(path) or path.rpartition("/")[0] in shared or path.startswith(("tests/support/", "tests/chaos/"))
    ]
    if helpers := [path.removeprefix("tests/") for path in changed_helpers(files, paths, newer[0][0])]:
        print(textwrap.fill(f"These helpers changed afterwards, which selects no test: {' '.join(helpers)}", 120))
    return selected


def run_release(version: str, options: list[str], *, everything: bool) -> int:
    """Run the tests of one release, and return pytest's exit code."""
    with tempfile.TemporaryDirectory(prefix=f"holdfast-{version}-") as folder:
        tree = Path(folder)
        tree.chmod(0o755)  # PostgreSQL runs as another user
        build_tree(ROOT, RELEASES[version], tree)
        verify_tree(ROOT, tree)
        print(f"The tests of {version} import, launch and read the code in {ROOT}.")
        # In the tree, the package ``tests`` is the release's, so the plugin must be a top-level module.
        for name in ("expected_failures.py", "expected_failures.toml"):
            shutil.copy(HERE / name, tree)
        plugins = []
        if not everything:
            shutil.copy(only_edited.__file__, tree)
            (tree / only_edited.LIST.name).write_text(json.dumps(select_tests(version)))
            plugins += ["-p", "only_edited"]
        if not (tree / "tests/ci").exists():  # Releases after 0.9.0 load their own plugins.
            shutil.copy(ROOT / "tests/ci/warm_start.py", tree)
            plugins += ["-p", "warm_start"]
        # Some tests replace PYTHONPATH with the tree.
        (tree / "sitecustomize.py").symlink_to(HERE / "aliases" / "sitecustomize.py")
        common = "tests/common" if (tree / "tests/common").is_dir() else "tests"
        paths = [*PUBLIC_TESTS, *(f"{common}/{name}" for name in COMMON_TESTS)]
        command = [
            *(sys.executable, "-m", "pytest", "-p", "expected_failures", *plugins, f"--release={version}"),
            *("-o", f"testpaths={' '.join(paths)}", "-m", "not soak", "--continue-on-collection-errors"),
            "--tb=native",  # Other styles parse the source of each expected failure, which can crash Python 3.11.2.
        ]
        # The release's containers see the checkout only if it is on PYTHONPATH.
        folders = [os.environ.get("PYTHONPATH", ""), *dict.fromkeys(str(each.parent) for each in PACKAGE_FOLDERS)]
        environment = os.environ | {"PYTHONPATH": with_aliases(os.pathsep.join(filter(None, folders)))}
        sys.stdout.flush()
        return subprocess.run([*command, *options], cwd=tree, env=environment, check=False).returncode


def parse_arguments(arguments: list[str]) -> tuple[list[str], bool, list[str]]:
    """Return the selected versions, whether their whole suites run, and the options for pytest."""
    parser = argparse.ArgumentParser(prog="python -m tests.compatibility", add_help=False, allow_abbrev=False)
    parser.add_argument("--release", choices=[*RELEASES, "newest"])
    parser.add_argument("--all", action="store_true")
    known, options = parser.parse_known_args(arguments)
    if known.release == "newest":
        return list(RELEASES)[-1:], known.all, options
    return [known.release] if known.release else list(RELEASES), known.all, options


def has_passed(codes: list[int]) -> bool:
    """Return whether the releases have passed. An expression of ``-k`` needs to match in only one of them."""
    return set(codes) - {pytest.ExitCode.NO_TESTS_COLLECTED} == {pytest.ExitCode.OK}


if __name__ == "__main__":
    versions, everything, options = parse_arguments(sys.argv[1:])
    try:
        codes = [run_release(version, options, everything=everything) for version in versions]
    except SetupError as error:
        sys.exit(str(error))
    sys.exit(not has_passed(codes))
