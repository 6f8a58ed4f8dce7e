"""Runs a subcommand, and converts its result or exception into an exit code."""

from __future__ import annotations

import io
import re
import signal
import sys
from functools import partial
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

import holdfast
from holdfast_common.protocol.errors import HoldfastError
from holdfast_common.protocol.redact import without_secrets

from .commands.catalog import CATALOG, Commands, load
from .exits import CommandError, Exit, SignalExitCode, Terminated, exit_code_for_error
from .output import note, prepare_output
from .plain_arguments import parse_plain


class _Program(TyperGroup):
    """The top-level group, which imports only the subcommands that it runs or describes."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.commands = Commands()  # type: ignore[assignment]  # Typer only reads it

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if command := super().get_command(ctx, cmd_name):
            _tidy_help(command)
        return command


program = typer.Typer(
    name="holdfast",
    cls=_Program,
    help="Distributed locks with leases and fencing tokens, replicated and stored on disk.",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
)


def _show_version(wanted: bool) -> None:
    if wanted:
        print(f"holdfast {holdfast.__version__}")
        raise typer.Exit


@program.callback()
def _options(
    version: Annotated[
        bool, typer.Option("--version", help="Show the version and exit.", callback=_show_version, is_eager=True)
    ] = False,
) -> None:
    pass


def _tidy_help(command: Any) -> None:
    """Join the lines of each paragraph, which Typer would keep, and hide the type ``<bool>`` of flags."""
    command.help = re.sub(r"(?<=\S)\n(?=\S)", " ", command.help or "")
    for parameter in command.get_params(typer.Context(command)):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    if not isinstance(command, _Program):
        for subcommand in getattr(command, "commands", {}).values():
            _tidy_help(subcommand)


def _run_command(arguments: list[str]) -> Any:
    name, *words = arguments or [""]
    entry = CATALOG.get(name)
    # Import outside Typer, which would turn Ctrl-C into an exit code after which a calling script continues.
    function: Any = entry and load(entry.path)
    if entry and entry.is_scripted and (values := parse_plain(function, words)) is not None:
        bound = entry.kind(name, callback=partial(function, **values), add_help_option=False)
        try:
            return bound([], prog_name="holdfast", standalone_mode=False)
        except typer.BadParameter as error:
            # The usage line needs the command's parameters.
            error.ctx = typer.Context(Commands()[name], info_name=f"holdfast {name}")
            raise
    command = typer.main.get_command(program)
    _tidy_help(command)
    return command(arguments, prog_name="holdfast", standalone_mode=False)


def _show_usage_error(error: typer.TyperException) -> None:
    """Print a usage error without the secrets in the arguments that it repeats."""
    show = getattr(error, "show", None)
    if show is None:
        note(str(error))
        return
    text = io.StringIO()
    show(text)
    print(without_secrets(text.getvalue()), end="", file=sys.stderr)


def run_program(arguments: list[str]) -> int:
    prepare_output()
    try:
        return _run_command(arguments) or 0
    except typer.Exit as error:
        return error.exit_code
    except typer.TyperException as error:
        _show_usage_error(error)
        return Exit.USAGE
    except CommandError as error:
        note(str(error))
        return error.code
    except HoldfastError as error:
        note(str(error))
        return exit_code_for_error(error)
    except (KeyboardInterrupt, typer.Abort):
        return SignalExitCode(signal.SIGINT)
    except Terminated:
        return SignalExitCode(signal.SIGTERM)
    except BrokenPipeError:
        # The reader has closed the pipe ('| head'). Write nothing more, not even when flushing at exit.
        sys.stdout = None
        return 128 + signal.SIGPIPE
