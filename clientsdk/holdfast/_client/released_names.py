"""The names that public modules and classes had in earlier releases. This module is also ``holdfast.client``."""

from __future__ import annotations

from collections.abc import Iterable
from importlib import import_module
from typing import Any, cast

from holdfast.errors import HoldfastError, LockTimeout, NotHeld, Unavailable
from holdfast_common.protocol import errors
from holdfast_common.protocol.frames import Reason
from holdfast_common.protocol.process_info import ProcessInfo

from .base_lock import BaseLock
from .client import Client
from .connecting import Connecting, connect
from .grant import GRANTED, GrantRecord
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


class _OnGrant(_Forwarder):
    """A member that has moved from the lock object to its grant record."""

    def __get__(self, instance: Any, owner: type) -> object:
        return super().__get__(None if instance is None else instance._grant, GrantRecord)

    def __set__(self, instance: Any, value: object) -> None:
        super().__set__(instance._grant, value)


async def _run_acquire(lock: BaseLock[Any], wait_ms: int | None = None) -> None:
    """Acquire through the lock object itself, for no task or thread.

    :meta private:
    """
    grant = lock._ownership.next_grant(None)
    await grant.run_acquire(wait_ms)
    grant.phase = GRANTED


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


# Locks, semaphores and recipes inherit these.
for _name in (
    "cancel_or_release", "exit_block", "hold_lost", "hold_released", "idle", "in_block", "limit_silence",
    "release_if_lost", "release_or_raise", "transport", "wait_ms",
):  # fmt: skip
    setattr(BaseLock, _name, _OnGrant(_name))
cast(Any, BaseLock).run_acquire = _run_acquire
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
