"""``python -m tests.compatibility [--release VERSION] [PYTEST OPTIONS]``: run released tests against the current code.

Without ``--release``, the tests of each release run. The version ``newest`` selects the last of ``RELEASES``.
Paths among the options name the release's own files. Without a path, all of ``PUBLIC_TESTS`` run.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.sources import PACKAGE_FOLDERS, ROOT

from .tree import SetupError, build_tree, verify_tree

RELEASES = {
    "0.5.0": "c3ce5846",
    "0.6.0": "30d01f5b",
    "0.7.0": "2fac2e1c",
    "0.8.0": "825c0a0c",
    "0.9.0": "52c6bcf7",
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

HERE = Path(__file__).parent


def with_aliases(path: str) -> str:
    """Return a ``PYTHONPATH`` with which every process has the private names that the released tests use."""
    return os.pathsep.join(filter(None, (str(HERE / "aliases"), path)))


def unedited_tests(tree: Path, checkout: Path) -> list[Path]:
    """Return the release's test files that the checkout still runs as they were, with the helpers of their folder."""

    def is_same(file: Path) -> bool:
        current = checkout / file.relative_to(tree)
        return current.is_file() and current.read_bytes() == file.read_bytes()

    edited = {file for file in tree.glob("tests/**/*.py") if not is_same(file)}
    # The root has only plugins, which select tests and clean their environment.
    edited |= {file.parent for file in edited if not file.match("test_*.py")} - {tree / "tests"}
    if any(file.is_relative_to(tree / "tests/support") for file in edited):
        return []
    return [file for file in sorted(tree.glob("tests/**/test_*.py")) if edited.isdisjoint([file, *file.parents])]


def run_release(version: str, options: list[str]) -> int:
    """Run the tests of one release, and return pytest's exit code."""
    with tempfile.TemporaryDirectory(prefix=f"holdfast-{version}-") as folder:
        tree = Path(folder)
        tree.chmod(0o755)  # PostgreSQL runs as another user
        build_tree(ROOT, RELEASES[version], tree)
        verify_tree(ROOT, tree)
        print(f"The tests of {version} import, launch and read the code in {ROOT}.", flush=True)
        # In the tree, the package ``tests`` is the release's, so the plugin must be a top-level module.
        for name in ("expected_failures.py", "expected_failures.toml"):
            shutil.copy(HERE / name, tree)
        plugins = []
        if not (tree / "tests/ci").exists():  # Releases after 0.9.0 load their own copies.
            for name in ("timeouts", "warm_start"):
                shutil.copy(ROOT / f"tests/ci/{name}.py", tree)
                plugins += ["-p", name]
        # Some tests replace PYTHONPATH with the tree.
        (tree / "sitecustomize.py").symlink_to(HERE / "aliases" / "sitecustomize.py")
        common = "tests/common" if (tree / "tests/common").is_dir() else "tests"
        paths = [*PUBLIC_TESTS, *(f"{common}/{name}" for name in COMMON_TESTS)]
        command = [
            *(sys.executable, "-m", "pytest", "-p", "expected_failures", *plugins, f"--release={version}"),
            *("-o", f"testpaths={' '.join(paths)}", "-m", "not soak", "--continue-on-collection-errors"),
            "--tb=native",  # Other styles parse the source of each expected failure, which can crash Python 3.11.2.
        ]
        if "--edited" in options:
            options = [option for option in options if option != "--edited"]
            command += [f"--ignore={file.relative_to(tree)}" for file in unedited_tests(tree, ROOT)]
        # The release's containers see the checkout only if it is on PYTHONPATH.
        folders = [os.environ.get("PYTHONPATH", ""), *dict.fromkeys(str(each.parent) for each in PACKAGE_FOLDERS)]
        environment = os.environ | {"PYTHONPATH": with_aliases(os.pathsep.join(filter(None, folders)))}
        return subprocess.run([*command, *options], cwd=tree, env=environment, check=False).returncode


def parse_arguments(arguments: list[str]) -> tuple[list[str], list[str]]:
    """Return the selected versions and the options for pytest."""
    parser = argparse.ArgumentParser(prog="python -m tests.compatibility", add_help=False, allow_abbrev=False)
    parser.add_argument("--release", choices=[*RELEASES, "newest"])
    known, options = parser.parse_known_args(arguments)
    if known.release == "newest":
        return list(RELEASES)[-1:], options
    return [known.release] if known.release else list(RELEASES), options


if __name__ == "__main__":
    versions, options = parse_arguments(sys.argv[1:])
    try:
        codes = [run_release(version, options) for version in versions]
    except SetupError as error:
        sys.exit(str(error))
    sys.exit(any(codes))
