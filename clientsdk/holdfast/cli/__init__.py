"""The ``holdfast`` command. One module for each group of commands; exit codes are in ``docs/guide/cli.md``."""

from __future__ import annotations

import gc
import signal
import sys
from collections.abc import Sequence

from ._startup import restore_locale_variable, restore_sigchld
from .dumps import forbid_core_dumps
from .exits import Signalled


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. Without ``arguments``, the process is the command and ends next."""
    if arguments is not None:
        return _run(list(arguments))
    restore_locale_variable()
    restore_sigchld()
    code = _run(sys.argv[1:])
    if isinstance(code, Signalled):
        code.end_process()
    # The process ends. Without this the interpreter looks through all that was imported for garbage, for tenths of a
    # second on a slow core, in which whoever waits for the command waits for nothing.
    gc.freeze()
    return code


def _run(arguments: list[str]) -> int:
    forbid_core_dumps()
    try:
        from .program import run_program  # noqa: PLC0415 - the extra 'cli' may not be installed
    except ModuleNotFoundError as error:
        if error.name not in ("typer", "rich"):
            raise
        print("holdfast: the command line needs more packages: pip install 'holdfast-locks[cli]'", file=sys.stderr)
        return 78
    except KeyboardInterrupt:
        return Signalled(signal.SIGINT)  # as everywhere later, without a traceback
    return run_program(arguments)
