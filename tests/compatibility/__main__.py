"""``python -m tests.compatibility [PYTEST OPTIONS]``: run the examples in the last release's docs on today's code.

The release's own tests extract and run them, unedited. Paths among the options name the release's files.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.sources import ROOT
from tests.system.released.checkout import RELEASE_0_11

from .tree import SetupError, build_tree, verify_tree

EXAMPLE_TESTS = ("tests/system/integration/manual",)


def run(options: list[str]) -> int:
    """Run the release's tests, and return pytest's exit code."""
    with tempfile.TemporaryDirectory(prefix="holdfast-release-") as folder:
        tree = Path(folder)
        tree.chmod(0o755)  # PostgreSQL runs as another user
        build_tree(ROOT, RELEASE_0_11, tree)
        verify_tree(ROOT, tree)
        command = [sys.executable, "-m", "pytest", "-o", f"testpaths={' '.join(EXAMPLE_TESTS)}", "-m", "not soak"]
        return subprocess.run([*command, *options], cwd=tree, check=False).returncode


if __name__ == "__main__":
    try:
        sys.exit(run(sys.argv[1:]))
    except SetupError as error:
        sys.exit(str(error))
