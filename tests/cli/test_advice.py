"""Every command and option that a message, help text, console page or alert recommends exists."""

import argparse
import ast
import re
from functools import cache

import pytest

from holdfast_cli.commands.catalog import Commands
from holdfast_router.__main__ import _build_parser as router_parser
from holdfast_shard.__main__ import _build_parser as node_parser
from tests.support.sources import PACKAGE_FOLDERS, ROOT

COMMAND = re.compile(r"""(?:['"`(]|: |<code>|#  +)holdfast ([a-z][^'"`()<>,;:|\n]*)""")
OPTION = re.compile(r"(?<![\w-])--[a-z][a-z-]*[a-z](?![\w-])")
FOREIGN_OPTIONS = {"--data-urlencode", "--schema", "--scope", "--code", "--line", "--link"}
"""Options of other programs, and CSS variables."""


@cache
def options_by_command():
    """Return the options of each command and group. The servers parse their own."""
    found = {}
    for name, group in Commands().items():
        members = {f"{name} {word}": each for word, each in getattr(group, "commands", {}).items() if not each.hidden}
        for path, command in {name: group, **members}.items():
            found[path] = {"--help"}.union(*(each.opts + each.secondary_opts for each in command.params))
    (node,) = (each.choices for each in node_parser()._actions if isinstance(each, argparse._SubParsersAction))
    servers = {"router": router_parser(), "node run": node["node"]}
    return found | {path: set(parser._option_string_actions) for path, parser in servers.items()}


def mistakes_in(text):
    known = options_by_command()
    for line in COMMAND.findall(text):
        first, second = re.match(r"([a-z-]+)( [a-z][a-z-]*)?", line).groups("")
        path = first + second if any(each.startswith(f"{first} ") for each in known) else first
        if path not in known or set(OPTION.findall(line.partition(" -- ")[0])) - known[path]:
            yield line


def strings_in(node):
    if isinstance(node, ast.JoinedStr):
        yield "".join(each.value if isinstance(each, ast.Constant) else "VALUE" for each in node.values)
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield " ".join(node.value.split())
    else:
        for child in ast.iter_child_nodes(node):
            yield from strings_in(child)


def test_every_recommended_command_and_option_exists():
    options = FOREIGN_OPTIONS.union(*options_by_command().values())
    mistakes, count = [], 0
    for file in (file for folder in (*PACKAGE_FOLDERS, ROOT / "infra/monitoring") for file in folder.rglob("*")):
        if file.suffix not in (".py", ".js", ".html", ".yaml"):
            continue
        texts = [source := file.read_text()]
        if file.suffix == ".py" and re.search("holdfast (?!import)|--[a-z]", source):
            texts = list(strings_in(ast.parse(source)))
            named = {option for text in texts if " " in text for option in OPTION.findall(text)}
            mistakes += [(file.name, option) for option in named - options]
        count += sum(len(COMMAND.findall(text)) for text in texts)
        mistakes += [(file.name, line) for text in texts for line in mistakes_in(text)]
    assert mistakes == []
    assert count > 100


@pytest.mark.parametrize("line", ["keys list", "key remove ID", "key list --all", "node run --groups 3"])
def test_unknown_command_or_option_is_found(line):
    assert list(mistakes_in(f"run 'holdfast {line}', and then 'holdfast lock a --ttl 1s -- ls --all'")) == [line]
