"""The ``holdfast`` command (``docs/reference/cli.md``).

``program`` runs the subcommands in ``commands``. ``job`` supervises the command that ``holdfast lock`` runs, and
``bench`` generates load. The other modules parse options and format output.
"""

from __future__ import annotations

import gc
import signal
import sys
from collections.abc import Sequence

from holdfast_common.protocol.installation import install_command

from ._startup import restore_locale_variable, restore_sigchld
from .dumps import forbid_core_dumps
from .exits import SignalExitCode


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code.

    Without ``arguments``, the function reads ``sys.argv`` and assumes that the process exits immediately afterwards.
    """
    if arguments is not None:
        return _run(list(arguments))
    gc.freeze()  # The imported SDK is no garbage, so the collections during further imports need not scan it.
    restore_locale_variable()
    restore_sigchld()
    code = _run(sys.argv[1:])
    if isinstance(code, SignalExitCode):
        code.end_process()
    # The process is about to exit. Freezing skips the final garbage collection of all imported modules, which delays
    # the exit by tenths of a second on a slow core.
    gc.freeze()
    return code


def _run(arguments: list[str]) -> int:
    forbid_core_dumps()
    try:
        from .program import run_program  # noqa: PLC0415 - the extra 'cli' may not be installed

        return run_program(arguments)
    except ModuleNotFoundError as error:
        if str(error.name).partition(".")[0] not in ("typer", "rich"):
            raise
        print(f"holdfast: the command line needs more packages: {install_command('cli')}", file=sys.stderr)
        return 78
    except KeyboardInterrupt:
        return SignalExitCode(signal.SIGINT)  # Exit without a traceback, as a running command does.
