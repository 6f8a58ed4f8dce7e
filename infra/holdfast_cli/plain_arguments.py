"""Parses plain, valid command lines from the declarations that Typer also reads.

Typer imports pydantic to build any parameter, which takes longer than to acquire and release a lock. It still handles
the help, every mistake and unusual spellings such as ``-E0``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import typer
from typer.models import OptionInfo, ParamMeta
from typer.utils import get_params_from_function


class _NotPlain(Exception):
    """Leaves the command line to Typer."""


def parse_plain(function: Callable[..., Any], words: list[str]) -> dict[str, Any] | None:
    """Return the keyword arguments that ``words`` give to a command's function, or None if Typer must parse them."""
    parameters = list(get_params_from_function(function).values())
    try:
        values = {each.name: _convert(each, value) for each, value in _match(parameters, words)}
    except (_NotPlain, typer.BadParameter, ValueError):
        return None
    return values if all(each.name in values for each in parameters if each.default.default is ...) else None


def _match(parameters: list[ParamMeta], words: list[str]) -> Iterator[tuple[ParamMeta, Any]]:
    """Yield each parameter that the command line sets, with its unconverted value."""
    positionals = [each for each in parameters if not isinstance(each.default, OptionInfo)]
    options = {
        name: each
        for each in parameters
        if each not in positionals
        for name in each.default.param_decls or [f"--{each.name.replace('_', '-')}"]
    }
    end = words.index("--") if "--" in words else len(words)
    own, command = words[:end], words[end + 1 :]
    if command and positionals and positionals[-1].annotation == list[str]:
        yield positionals.pop(), command
    elif command:
        raise _NotPlain
    while own:
        word = own.pop(0)
        name, equals, value = word.partition("=") if word.startswith("--") else (word, "", "")
        option = options.get(name)
        if not word.startswith("-") and positionals:
            yield positionals.pop(0), word
        elif option and option.annotation is bool and not equals:
            yield option, True
        elif option and (equals or own):
            yield option, value if equals else own.pop(0)
        else:
            raise _NotPlain


def _convert(parameter: ParamMeta, value: Any) -> Any:
    info = parameter.default
    if info.parser:
        value = info.parser(value)
    elif parameter.annotation in (int, int | None) and value.isascii() and value.isdigit():
        value = int(value)
    elif isinstance(value, str) and parameter.annotation not in (str, str | None):
        raise _NotPlain
    return info.callback(value) if info.callback else value
