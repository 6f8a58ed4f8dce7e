"""Recognizes jobs, queues and elections in the list of locks. The groups store them as locks and marks."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from holdfast.protocol.admin.requests import LockDetail

Recipe = Literal["jobs", "queues", "elections"]


class Queue(Struct):
    """The offers whose names are the same up to the last ``/`` or ``:``."""

    name: str
    available: int = 0
    claimed: int = 0
    longest_ms: int = 0
    """The time for which the oldest claim has been held."""


def _has_mark(lock: LockDetail, kind: str) -> bool:
    return any(mark.kind == kind for mark in lock.marks)


def _find_jobs(locks: Iterable[LockDetail]) -> list[LockDetail]:
    return [replace(lock, holders=lock.holders[:1]) for lock in locks if _has_mark(lock, "window")]


def _find_queues(locks: Iterable[LockDetail]) -> list[Queue]:
    queues: dict[str, Queue] = {}
    for lock in locks:
        if _has_mark(lock, "offer"):
            prefix = lock.name[: max(lock.name.rfind("/"), lock.name.rfind(":")) + 1]
            queue = queues.setdefault(prefix, Queue(prefix))
            if lock.holders:
                queue.claimed += 1
                queue.longest_ms = max(queue.longest_ms, lock.holders[0].held_ms)
            else:
                queue.available += 1
    return list(queues.values())


def _find_elections(locks: Iterable[LockDetail]) -> list[LockDetail]:
    """Return the locks that may be elections: plain exclusive locks whose holder has a value or has rivals."""
    return [
        lock
        for lock in locks
        if (leader := next(iter(lock.holders), None)) is not None
        and leader.mode == "exclusive"
        and not (leader.tree or leader.delegated or leader.session or leader.redis_type)
        and not (_has_mark(lock, "window") or _has_mark(lock, "offer"))
        and (leader.metadata or leader.metadata_base64 or lock.waiters)
    ]


FINDERS: Final[dict[Recipe, Callable[[Iterable[LockDetail]], list[LockDetail] | list[Queue]]]] = {
    "jobs": _find_jobs,
    "queues": _find_queues,
    "elections": _find_elections,
}
