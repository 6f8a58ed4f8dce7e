"""Rebuilds errors from their messages."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import wraps
from typing import Any, Final, TypeVar, cast

Constructor = TypeVar("Constructor", bound=Callable[..., None])

QUOTED: Final = r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\""""
"""A pattern for the ``repr`` of a string."""


def accepts_message(pattern: str, **parsers: Callable[[str], object]) -> Callable[[Constructor], Constructor]:
    """Let the constructor of an error also accept the error's message as its only argument.

    Task queues such as Celery store an error as its class and its ``args``, and later call the class with them.

    Args:
        pattern: A regular expression for the beginning of the message, with a named group for each argument.
        parsers: The function that converts each group. A group that is absent gives None.
    """

    def decorate(construct: Constructor) -> Constructor:
        @wraps(construct)
        def construct_or_rebuild(error: Exception, /, *args: Any, **kwargs: Any) -> None:
            is_string = len(args) == 1 and not kwargs and isinstance(args[0], str)
            if is_string and (match := re.match(pattern, args[0], re.DOTALL)):
                groups = match.groupdict().items()
                construct(error, **{name: None if text is None else parsers[name](text) for name, text in groups})
                error.args = args
            else:
                construct(error, *args, **kwargs)

        return cast(Constructor, construct_or_rebuild)

    return decorate
