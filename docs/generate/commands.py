"""Format the commands' help texts as the last section of ``docs/reference/cli.md``."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

import typer

from holdfast_cli.program import program
from holdfast_cli.separator import ServerCommand

SERVER_OPTIONS = "For the options, see `--help` and [Settings](settings.md)."
AGENT = "holdfast agent"
COMMON_USES_MIN = 3
"""The number of commands that must share an option for it to be described only once."""


def markdown(text: str) -> str:
    """Format the options and variables in a help text as code."""
    return re.sub(r"'(holdfast [^']+)'|(--[a-z][a-z-]*|\$?\b\w+_\w+)", lambda match: f"`{match[1] or match[2]}`", text)


def parameters(command: Any) -> Iterator[tuple[str, str]]:
    """Yield the name and the help text of each parameter that has one."""
    for parameter in command.params:
        record = parameter.get_help_record(typer.Context(command))
        if record and getattr(parameter, "help", None):
            name = record[0] if parameter.param_type_name == "option" else record[0].partition(" <")[0]
            yield name, markdown(" ".join(record[1].split()))


def table(rows: list[tuple[str, str]]) -> str:
    cells = ((name.replace("|", r"\|"), text.replace("|", r"\|")) for name, text in rows)
    return "\n".join(["| parameter | meaning |", "|---|---|", *(f"| `{name}` | {text} |" for name, text in cells)])


def visible_commands(name: str, command: Any) -> Iterator[tuple[str, Any]]:
    """Yield a command and its subcommands with their full names, except groups that have no parameter."""
    subcommands = getattr(command, "commands", {})
    if not subcommands or any(parameters(command)):
        yield name, command
    for word, subcommand in sorted(subcommands.items()):
        if not subcommand.hidden:
            yield from visible_commands(f"{name} {word}", subcommand)


def common_options(commands: Iterable[Any]) -> list[tuple[str, str]]:
    """Return the options that many commands share, each with its most frequent help text."""
    uses = Counter(row for command in commands for row in parameters(command) if row[0].startswith("-"))
    texts = {name: text for (name, text), count in reversed(uses.most_common()) if count >= COMMON_USES_MIN}
    return sorted(texts.items())


def paragraphs(name: str, command: Any, common: list[tuple[str, str]]) -> Iterator[str]:
    """Yield the description of a command, which only names the options in ``common``."""
    arguments = [each.metavar or each.name.upper() for each in command.params if each.param_type_name == "argument"]
    yield f"### `{' '.join([name, *arguments])}`"
    yield markdown(command.help)
    if isinstance(command, ServerCommand) or name == AGENT:
        yield SERVER_OPTIONS
        return
    rows = list(parameters(command))
    if own := [row for row in rows if row not in common]:
        yield table(own)
    if shared := [f"`{row[0].split()[0]}`" for row in rows if row in common]:
        yield f"Common options: {', '.join(shared)}."


def render() -> str:
    """Return a section for the common options, and one for each command."""
    commands = dict(visible_commands("holdfast", typer.main.get_command(program)))
    common = common_options(commands.values())
    described = (text for name, command in commands.items() for text in paragraphs(name, command, common))
    return "\n\n".join(["### Common options", table(common), *described]) + "\n"
