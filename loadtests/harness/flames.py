"""Record flame graphs of running processes with py-spy, which samples them without changing them."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final

PY_SPY: Final = Path(sys.executable).with_name("py-spy")
SAMPLES_PER_S: Final = 250
END_S: Final = 60.0
"""Extra time for py-spy to write its output."""


class FlameFailed(Exception):
    """py-spy failed. The message is its error output."""


def missing_requirement() -> str:
    """Return what is missing to record flame graphs, or an empty string if nothing is."""
    if not PY_SPY.exists():
        return f"py-spy in this Python environment: {sys.executable} -m pip install py-spy"
    if sys.platform == "linux" and os.geteuid() != 0 and _traced_by_parents_alone():
        return "permission to trace processes: run as root, or run sysctl kernel.yama.ptrace_scope=0"
    return ""


def _traced_by_parents_alone() -> bool:
    try:
        return Path("/proc/sys/kernel/yama/ptrace_scope").read_text().strip() != "0"
    except OSError:
        return False


def record(processes: Mapping[str, int], directory: Path, seconds: int) -> None:
    """Profile the processes for ``seconds``, and write ``NAME.svg`` for each to ``directory``.

    ``processes`` maps names to process IDs. Raises :class:`FlameFailed` if py-spy fails.
    """
    directory.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        recorders = []
        for name, pid in processes.items():
            out = directory / f"{name.replace(' ', '-')}.svg"
            command: list[str | Path] = [PY_SPY, "record", "--pid", str(pid), "--duration", str(seconds)]
            command += ["--rate", str(SAMPLES_PER_S), "--output", str(out)]
            process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
            recorders.append(stack.enter_context(process))
            stack.callback(process.kill)
        failed = [output for process in recorders if (output := _ended(process, seconds + END_S))]
    if failed:
        raise FlameFailed("\n".join(failed))


def _ended(process: subprocess.Popen[str], timeout_s: float) -> str:
    """Wait for py-spy to exit. Return its error message, or an empty string if it succeeded."""
    try:
        _, output = process.communicate(timeout=timeout_s)
    except subprocess.TimeoutExpired:
        return f"py-spy did not exit within {timeout_s:g} s"
    return output.strip() or f"py-spy exited with code {process.returncode}" if process.returncode else ""
