"""Holdfast: locks as a cloud service.

async with holdfast.connect() as client:
    async with client.lock("deploy", ttl=30) as lock:
        ...  # lock.token is the fencing token

``holdfast.sync`` is the same for threads.
"""

from __future__ import annotations

import logging
from importlib import import_module
from typing import TYPE_CHECKING

# First: it decides whether modules that were compiled are used.
from holdfast import _renamed  # old names of modules are found from here on
from holdfast import extensions as _extensions  # noqa: F401

# isort: split
from holdfast._client.lock import Lock, Semaphore
from holdfast.client import Client, connect
from holdfast.errors import (
    AlreadyHeld,
    BadMessage,
    CapacityMismatch,
    ClientClosed,
    Conflict,
    Forbidden,
    HoldfastError,
    InvalidArgument,
    InvalidLockID,
    InvalidName,
    LockLost,
    LockTimeout,
    NotDue,
    NotFound,
    NotHeld,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
    Rejected,
    SessionLost,
    Throttled,
    TooLarge,
    Unauthenticated,
    Unavailable,
    VersionMismatch,
)
from holdfast.info import HolderInfo, LockInfo, MarkInfo, SessionInfo
from holdfast.protocol.frames import Reason
from holdfast.recipes.claims import Claim
from holdfast.recipes.election import Election, Leader, Leadership
from holdfast.recipes.lock_set import LockSet
from holdfast.recipes.once import Once
from holdfast.session import Session, SessionLoss
from holdfast.signals import Signal

__all__ = [
    "connect",
    "Client",
    "Lock",
    "Semaphore",
    "Session",
    "SessionLoss",
    "Once",
    "Claim",
    "LockSet",
    "Election",
    "Leadership",
    "Leader",
    "LockInfo",
    "HolderInfo",
    "MarkInfo",
    "SessionInfo",
    "Reason",
    "Signal",
    "HoldfastError",
    "Rejected",
    "OutcomeUnknown",
    "Unavailable",
    "Overloaded",
    "Throttled",
    "Unauthenticated",
    "Forbidden",
    "LockLost",
    "LockTimeout",
    "NotDue",
    "NotHeld",
    "AlreadyHeld",
    "SessionLost",
    "QuotaExceeded",
    "CapacityMismatch",
    "ClientClosed",
    "InvalidArgument",
    "InvalidName",
    "InvalidLockID",
    "NotFound",
    "Conflict",
    "BadMessage",
    "TooLarge",
    "VersionMismatch",
    "__version__",
]

logging.getLogger("holdfast").addHandler(logging.NullHandler())  # what is heard of it is the program's choice

if TYPE_CHECKING:
    __version__: str
else:

    def __getattr__(name: str) -> object:
        """Return a module that has moved, or ``__version__``, which takes longer to read than some whole imports."""
        if f"holdfast.{name}" in _renamed.RENAMED:
            return import_module(f"holdfast.{name}")
        if name != "__version__":
            raise AttributeError(f"module 'holdfast' has no attribute {name!r}")
        from importlib.metadata import PackageNotFoundError, version  # noqa: PLC0415 - see above

        try:
            found = version("holdfast-locks")
        except PackageNotFoundError:
            found = "0+unknown"  # run from its sources, or packed into a program without its metadata
        globals()[name] = found
        return found
