"""Compile the lean C client on demand."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

SOURCE = Path(__file__).with_suffix(".c")


def compiled(to: Path) -> Path | None:
    """Compile the client to ``to`` and return that path, or return None if there is no C compiler.

    Raises ``CalledProcessError`` if the compilation fails.
    """
    compiler = shutil.which("cc")
    if compiler is None:
        return None
    subprocess.run([compiler, "-O2", "-o", str(to), str(SOURCE)], check=True)
    return to
