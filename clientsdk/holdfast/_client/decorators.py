"""Runs the calls of a decorated function under a lock, for both asyncio and threads."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import wraps
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction
from typing import Any, ParamSpec

from holdfast.errors import InvalidArgument, NotDue

P = ParamSpec("P")


def locked_function(lock: AbstractContextManager[Any, None], work: Callable[P, Any]) -> Callable[P, Any]:
    """Wrap ``work`` in a ``with`` block. A call for which the lock is not due returns None."""
    if isgeneratorfunction(work) or iscoroutinefunction(work) or isasyncgenfunction(work):
        raise InvalidArgument(
            "cannot decorate a generator or coroutine function, because its body would run without the lock: "
            "use 'with lock' inside a generator, or a lock from holdfast.connect() for a coroutine function"
        )

    @wraps(work)
    def under_the_lock(*args: P.args, **kwargs: P.kwargs) -> Any:
        has_begun = False
        try:
            with lock:
                has_begun = True
                return work(*args, **kwargs)
        except NotDue:
            if has_begun:
                raise  # Another job, called by this one, was not due.
            return None

    return under_the_lock


def locked_coroutine_function(
    lock: AbstractAsyncContextManager[Any, None], work: Callable[P, Coroutine[Any, Any, Any]]
) -> Callable[P, Coroutine[Any, Any, Any]]:
    """Wrap ``work`` in an ``async with`` block. A call for which the lock is not due returns None."""
    if not iscoroutinefunction(work):
        raise InvalidArgument("an asyncio lock only decorates coroutine functions: use holdfast.sync for others")

    @wraps(work)
    async def under_the_lock(*args: P.args, **kwargs: P.kwargs) -> Any:
        has_begun = False
        try:
            async with lock:
                has_begun = True
                return await work(*args, **kwargs)
        except NotDue:
            if has_begun:
                raise
            return None

    return under_the_lock
