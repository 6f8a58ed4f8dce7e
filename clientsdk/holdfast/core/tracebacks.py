"""Keeps API keys out of tracebacks, because error trackers upload their local variables."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from traceback import clear_frames
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def hides_locals(function: Callable[P, T]) -> Callable[P, T]:
    """Make a function's errors show no local variables of it or its callees. The tracebacks keep all their lines.

    Unlike a type that hides its value, this also covers a key that is encoded, in a URL or in the wrong argument.
    """

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> T:
        callers_error = sys.exception()
        try:
            return function(*args, **kwargs)
        except BaseException:
            del args, kwargs
            error = sys.exception()
            while error is not None and error is not callers_error:
                clear_frames(error.__traceback__)
                error = error.__context__
            raise

    return call
