"""Words the advice to install an extra or to compile the package."""

from __future__ import annotations

from importlib import import_module
from importlib.machinery import EXTENSION_SUFFIXES


def install_command(extra: str) -> str:
    """Return the shell command that installs ``extra``. It needs a clone, because no index has the package."""
    return f"pip install '.[{extra}]'  # in a clone of Holdfast"


def uncompiled_advice() -> str | None:
    """Return the advice that a server gives at startup, or None if this process runs compiled modules."""
    # One module stands for all, because a build compiles all of them or fails.
    if str(import_module("holdfast_common.protocol.stream").__file__).endswith(tuple(EXTENSION_SUFFIXES)):
        return None
    return "to use less CPU, install with HOLDFAST_COMPILE=1 and run without HOLDFAST_PURE_PYTHON"
