"""Assembles the subcommands, and converts the result or exception of a command into an exit code."""

from __future__ import annotations

import copy
import io
import signal
import sys
from typing import Annotated, Any

import typer

import holdfast
from holdfast_common.protocol.errors import HoldfastError
from holdfast_common.protocol.redact import without_secrets

from .commands import admin, contention, inspect, nodes, pipeline, records, servers, tenants
from .commands.agent import agent
from .commands.backup import backup
from .commands.bench import bench
from .commands.certs import certs
from .commands.cluster import cluster
from .commands.deadlocks import deadlocks
from .commands.init import init
from .commands.lock import lock
from .commands.pools import pool
from .commands.restore import restore
from .commands.stats import stats
from .commands.status import status
from .commands.traces import traces
from .commands.up import up
from .commands.upgrade import upgrade
from .commands.usage import usage
from .exits import CommandError, Exit, SignalExitCode, Terminated, exit_code_for_error
from .output import note, prepare_output
from .separator import CommandRunner

program = typer.Typer(
    name="holdfast",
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


LOCKS, ADMINISTRATION, SERVERS = "Locks", "Administration", "Servers"
"""The section headings of the help output."""

program.command(cls=CommandRunner, rich_help_panel=LOCKS)(lock)
program.command(cls=CommandRunner, rich_help_panel=LOCKS)(inspect.steal)
program.command(rich_help_panel=LOCKS)(pipeline.acquire)
program.command(rich_help_panel=LOCKS)(pipeline.renew)
program.command(rich_help_panel=LOCKS)(pipeline.release)
program.command(rich_help_panel=LOCKS)(inspect.get)
program.command(name="list", rich_help_panel=LOCKS)(inspect.list_)
program.command(rich_help_panel=LOCKS)(inspect.check)
program.command(name="break", rich_help_panel=LOCKS)(inspect.break_)
program.command(rich_help_panel=LOCKS)(contention.top)
program.command(rich_help_panel=LOCKS)(deadlocks)
program.command(rich_help_panel=LOCKS)(traces)
inspect.locks.command()(contention.history)
inspect.locks.command()(records.lost)
inspect.locks.command()(records.timeouts)
program.add_typer(inspect.locks, name="locks", rich_help_panel=LOCKS)
program.command(cls=CommandRunner, rich_help_panel=SERVERS)(up)
program.command(rich_help_panel=SERVERS)(init)
program.command(rich_help_panel=SERVERS)(status)
program.add_typer(cluster, name="cluster", rich_help_panel=SERVERS)
program.add_typer(pool, name="pool", rich_help_panel=SERVERS)
program.command(rich_help_panel=SERVERS)(bench)
servers.node.command()(nodes.token)
servers.node.command()(nodes.remove)
program.add_typer(servers.node, name="node", rich_help_panel=SERVERS)
program.command(cls=servers.ServerCommand, rich_help_panel=SERVERS)(servers.router)
program.add_typer(agent, name="agent", rich_help_panel=SERVERS)
program.command(rich_help_panel=SERVERS)(certs)
program.command(rich_help_panel=SERVERS)(upgrade)
program.command(rich_help_panel=SERVERS)(backup)
program.command(rich_help_panel=SERVERS)(restore)
program.add_typer(tenants.tenant, name="tenant", rich_help_panel=ADMINISTRATION)
program.add_typer(tenants.key, name="key", rich_help_panel=ADMINISTRATION)
program.add_typer(admin.sessions, name="sessions", rich_help_panel=ADMINISTRATION)
program.command(rich_help_panel=ADMINISTRATION)(admin.audit)
program.command(rich_help_panel=ADMINISTRATION)(usage)
program.command(rich_help_panel=ADMINISTRATION)(stats)


def _program_for(arguments: list[str]) -> typer.Typer:
    """Return a program with only the requested subcommand, if there is one, because building all of them is slow."""
    requested_name = arguments[:1]
    reduced = copy.copy(program)
    reduced.registered_groups = [group for group in program.registered_groups if [group.name] == requested_name]
    reduced.registered_commands = [
        command
        for command in program.registered_commands
        if [command.name or getattr(command.callback, "__name__", None)] == requested_name
    ]
    return reduced if reduced.registered_groups or reduced.registered_commands else program


def _hide_flag_types(command: Any) -> None:
    """Keep the help from showing ``<bool>`` after flags, which take no value."""
    for parameter in command.get_params(typer.Context(command)):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        _hide_flag_types(subcommand)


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
        command = typer.main.get_command(_program_for(arguments))
        _hide_flag_types(command)
        code: int | None = command(arguments, prog_name="holdfast", standalone_mode=False)
        return code or 0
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
