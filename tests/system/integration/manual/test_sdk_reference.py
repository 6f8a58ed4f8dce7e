"""The interactive examples in the SDK's reference print what the page shows."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.integration.examples import ROOT, blocks

pytestmark = pytest.mark.suite("test")


def test_reference_examples_print_shown_output(settings: dict[str, str], tmp_path: Path) -> None:
    examples = blocks((ROOT / "docs" / "reference" / "sdk.md").read_text(), "pycon")
    assert examples
    script = tmp_path / "examples.txt"
    script.write_text("\n".join(examples))
    command = [sys.executable, "-m", "doctest", "-o", "ELLIPSIS", str(script)]
    done = subprocess.run(command, env=settings, capture_output=True, text=True, timeout=50, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
