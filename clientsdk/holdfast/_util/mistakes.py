"""Adds the fix to Python's ``TypeError`` for the wrong kind of ``with``, and for the keywords of other libraries."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any, Final, NoReturn, TypeVar

F = TypeVar("F", bound=Callable[..., Any])


class _UnsupportedBlockError(TypeError, AttributeError):
    """A ``TypeError`` for the statement, and an ``AttributeError`` so that ``hasattr`` stays false."""


class UnsupportedBlock:
    """Takes the place of an ``__enter__`` or ``__aenter__`` that a class lacks, and gives advice to its users.

    The class must have no matching exit method, so that ``isinstance`` does not take it for such a context manager.
    """

    def __init__(self, advice: str) -> None:
        self._advice = advice

    def __get__(self, instance: object, owner: type) -> NoReturn:
        raise _UnsupportedBlockError(f"this {owner.__name__} {self._advice}")


NEEDS_ASYNC_WITH: Final = UnsupportedBlock(
    "is for asyncio and needs 'async with'; without asyncio, use holdfast.sync.connect()"
)
NEEDS_PLAIN_WITH: Final = UnsupportedBlock(
    "blocks its thread and needs a plain 'with'; for 'async with', use the asyncio client of holdfast.connect()"
)
NEEDS_CAMPAIGN: Final = UnsupportedBlock("is not a lock: use the result of its campaign() in the block")

_PARAMETERS: Final = {
    "wait": (
        "wait= for the longest time to wait in seconds (0 to try once)",
        "timeout blocking blocking_timeout acquire_timeout wait_timeout block nowait",
    ),
    "timeout": (
        "timeout= for the longest time to wait in seconds",
        "wait blocking_timeout acquire_timeout wait_timeout",
    ),
    "ttl": (
        "ttl= for the duration of the lease in seconds",
        "timeout expire expires expiry lease lease_time lock_timeout auto_release_time",
    ),
    "renew": ("renew= to choose whether the client renews the lease", "auto_renewal auto_renew"),
}
"""The advice for each parameter, and the keywords that other lock libraries have for it."""


def hide_unknown(method: F) -> F:
    """Remove ``**unknown`` from the signature that ``help`` and ``unittest.mock`` see.

    A method collects wrong keywords itself, because a wrapper would slow down every correct call.
    """
    signature = inspect.signature(method)
    parameters = [each for each in signature.parameters.values() if each.kind is not each.VAR_KEYWORD]
    vars(method)["__signature__"] = signature.replace(parameters=parameters)
    return method


def keyword_error(method: Callable[..., object], unknown: Mapping[str, object]) -> TypeError:
    """Return the error for the first of the ``unknown`` keywords, with the parameters that the caller may mean."""
    keyword, parameters = next(iter(unknown)), inspect.signature(method).parameters
    meant = [text for name, (text, others) in _PARAMETERS.items() if name in parameters and keyword in others.split()]
    advice = f"use {', or '.join(meant)}" if meant else f"its parameters are {', '.join(parameters)}"
    return TypeError(f"{method.__qualname__}() got an unexpected keyword argument {keyword!r}: {advice}")
