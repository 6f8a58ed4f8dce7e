"""The names that public modules and classes had in earlier releases. This module is also ``holdfast.client``."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from importlib import import_module
from operator import attrgetter
from typing import Any, cast

from holdfast.errors import HoldfastError, LockTimeout, NotHeld, Unavailable
from holdfast_common.protocol import errors
from holdfast_common.protocol.frames import Reason
from holdfast_common.protocol.process_info import ProcessInfo

from .base_lock import BaseLock
from .client import Client
from .connecting import Connecting, connect
from .grant import ABANDONED, ACQUIRING, GRANTED
from .info import LockInfo, SessionInfo
from .lock import Lock, Semaphore
from .recipes.claims import Claim
from .recipes.election import Election
from .recipes.lock_set import LockSet
from .recipes.once import Once
from .session import Session
from .watch import Watching

__all__ = [
    "Claim",
    "Client",
    "Connecting",
    "Election",
    "HoldfastError",
    "Lock",
    "LockInfo",
    "LockSet",
    "LockTimeout",
    "NotHeld",
    "Once",
    "Reason",
    "Semaphore",
    "Session",
    "SessionInfo",
    "Unavailable",
    "Watching",
    "connect",
]


class _Forwarder:
    """The old name of a method or property."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> object:
        return getattr(owner if instance is None else instance, self._name)

    def __set__(self, instance: object, value: object) -> None:
        setattr(instance, self._name, value)


def _method_of_grant(name: str) -> Callable[..., Any]:
    def method(lock: BaseLock[Any], /, *arguments: Any, **keywords: Any) -> Any:
        """:meta private:"""
        return getattr(lock._grant, name)(*arguments, **keywords)

    return method


def _set_in_block(lock: BaseLock[Any], value: bool) -> None:
    lock._grant.in_block = value


async def _run_acquire(lock: BaseLock[Any], wait_ms: int | None = None) -> None:
    """:meta private:"""
    grant = lock._ownership.next_grant(None)
    try:
        grant.phase = ACQUIRING
        await grant.run_acquire(wait_ms)
    finally:
        grant.phase = GRANTED if grant.is_granted else ABANDONED


def keep_pickled_paths(values: Iterable[object]) -> None:
    """Make pickles name these classes and functions by their released paths, so that an earlier release loads them."""
    for value in values:
        if callable(value) and value.__module__.startswith("holdfast_common."):
            line = vars(value).get("__firstlineno__")
            value.__module__ = value.__module__.replace("holdfast_common.", "holdfast.")
            # The module inspect needs the path in sys.modules, and the line that Python 3.13 has just discarded.
            import_module(value.__module__)
            if line is not None:
                cast(Any, value).__firstlineno__ = line


# Locks, semaphores and recipes inherit these. The first ones have moved to the grant record.
for _name in (
    "cancel_or_release", "exit_block", "hold_lost", "hold_released", "limit_silence", "release_if_lost",
    "release_or_raise",
):  # fmt: skip
    setattr(BaseLock, _name, _method_of_grant(_name))
for _name, _member in {
    "idle": property(attrgetter("_grant.idle"), doc=":meta private:"),
    "in_block": property(attrgetter("_grant.in_block"), _set_in_block, doc=":meta private:"),
    "run_acquire": _run_acquire,
    "transport": property(attrgetter("_grant.transport"), doc=":meta private:"),
    "wait_ms": property(attrgetter("_hold.wait_ms"), doc=":meta private:"),
}.items():
    setattr(BaseLock, _name, _member)
for _old, _new in {
    "abandon": "cancel_or_release",
    "end_steal": "clear_steal_options",
    "give_up": "release_or_raise",
    "handed_out": "is_preacquired",
    "leave": "exit_block",
    "let_go": "release_if_lost",
    "link": "transport",
    "take": "run_acquire",
}.items():
    setattr(BaseLock, _old, _Forwarder(_new))

keep_pickled_paths([*vars(errors).values(), ProcessInfo, Reason])
