"""The types of the keyword arguments that the overloads of the clients and sessions share.

:meth:`holdfast.Client.lock` describes the options. Only type checkers read this module, because the methods themselves
list their arguments and defaults.
"""

from __future__ import annotations

from datetime import tzinfo
from typing import Generic, TypedDict, TypeVar

from holdfast._util.arguments import Release, Seconds

AnySession = TypeVar("AnySession")
"""The session class for asyncio or for threads."""


class _CommonOptions(TypedDict, total=False):
    wait: Seconds | None
    metadata: bytes | str
    max_duration: Seconds | None


class _LeaseOptions(TypedDict, Generic[AnySession], total=False):
    ttl: Seconds
    session: AnySession | None
    renew: bool


class SessionSemaphoreOptions(_CommonOptions, total=False):
    lock_delay: Seconds
    release: Release


class SessionLockOptions(SessionSemaphoreOptions, total=False):
    shared: bool
    reentrant: bool
    tree: bool


class SemaphoreOptions(SessionSemaphoreOptions, _LeaseOptions[AnySession]):
    pass


class LockOptions(SessionLockOptions, _LeaseOptions[AnySession]):
    pass


class ThreadSemaphoreOptions(SemaphoreOptions[AnySession], total=False):
    max_hold: Seconds | None


class ThreadLockOptions(LockOptions[AnySession], total=False):
    max_hold: Seconds | None


class LockSetOptions(_CommonOptions, total=False):
    ttl: Seconds
    shared: bool
    skip_held: bool
    lock_delay: Seconds


class OnceOptions(_CommonOptions, total=False):
    schedule: str | None
    every: Seconds | None
    timezone: str | tzinfo | None
    offset: Seconds
    tolerance: Seconds | None
    retry: bool
    ttl: Seconds
