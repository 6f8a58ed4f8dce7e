"""Finds the task or thread that a hold belongs to, for deadlock detection.

Nothing is recorded for this while locks are acquired. The functions read the state of lock objects and tasks that other
threads may be changing, so they iterate only over copies.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import weakref
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from types import FrameType
from typing import Any, Final

from holdfast._steps.parallel import Attempt
from holdfast.core.agent import AgentCore
from holdfast.core.agent_hold import AgentHold
from holdfast.core.client import ClientCore
from holdfast.core.lock import HELD, Hold
from holdfast.protocol.frames import Mode

from .base_lock import BaseLock
from .lock import Lock, _behind

Taker = asyncio.Task[Any] | threading.Thread
AnyHold = Hold | AgentHold
Core = ClientCore | AgentCore

_POOL_MODULES: Final = ("concurrent.futures.thread", "anyio._backends._asyncio", "trio._core._thread_cache")
"""The modules whose threads run one job after another. A job may leave a lock to its caller."""


def taker_of(hold: AnyHold) -> Taker | None:
    """Return the running task or thread that has acquired the hold or is acquiring it."""
    lock = _lock_of(hold)
    try:
        taker = None if lock is None else lock._taker
        if isinstance(taker, threading.Thread):
            return taker if taker.is_alive() else None
        if taker is not None and taker.done() and isinstance(lock, Lock):
            taker = lock._behind
    except ReferenceError:  # Another thread has dropped the lock object.
        return None
    return None if taker is None or taker.done() else taker


def _lock_of(hold: AnyHold) -> BaseLock[Any] | None:
    listener = hold.listener
    try:
        found = listener.owner if isinstance(listener, Attempt) else listener
        return found if isinstance(found, BaseLock) else None
    except ReferenceError:
        return None


class Holdings:
    """The locks that some clients hold at one moment, by task or thread.

    Locks that are not renewed are omitted, because they expire whatever their holders do.
    """

    def __init__(self, cores: list[Core], now_ms: float) -> None:
        self.at_ms = now_ms
        self._holds: defaultdict[Taker, list[AnyHold]] = defaultdict(list)
        for core in cores:
            for hold in _holds_in(core):
                if hold.state is HELD and hold.renews and (taker := taker_of(hold)) is not None:
                    self._holds[taker].append(hold)
        self._gatherers = {child: taker for taker in self._holds for child in _gathered_by(taker)}

    def blocked_by(self, waiter: Taker, name: str) -> list[tuple[str, int]]:
        """Return the name and token of each lock that stays held while ``waiter`` waits for the lock ``name``."""
        holds = [
            hold
            for taker in self._blocked_with(waiter)
            for hold in self._holds.get(taker, ())
            if hold.state is HELD and taker_of(hold) is taker
        ]
        job = _job_of(waiter) if holds and isinstance(waiter, threading.Thread) else None
        return [(hold.name, hold.token) for hold in holds if _is_kept(hold, name, job)]

    def _blocked_with(self, waiter: Taker) -> set[Taker]:
        """Return the waiter and all tasks that await it."""
        found, left = {waiter}, [waiter]
        while left and isinstance(task := left.pop(), asyncio.Task):
            for other in (_behind(task), self._gatherers.get(task), _group_parent(task)):
                if other is not None and other not in found:
                    found.add(other)
                    left.append(other)
        return found


def _holds_in(core: Core) -> Iterator[AnyHold]:
    if isinstance(core, AgentCore):
        yield from core.held.copy().values()
        return
    for group in core.groups.copy().values():
        for token, lease in group.held.copy().items():
            yield from (hold for hold in lease.holds_of(token) if isinstance(hold, Hold))


def _gathered_by(taker: Taker) -> list[Any]:
    """Return the tasks that ``taker`` awaits with ``asyncio.gather``."""
    return list(getattr(getattr(taker, "_fut_waiter", None), "_children", ()))


def _group_parent(task: asyncio.Task[Any]) -> asyncio.Task[Any] | None:
    """Return the task that waits for ``task`` at the end of a ``TaskGroup`` block."""
    for callback, _ in getattr(task, "_callbacks", None) or ():
        group = getattr(callback, "__self__", None)
        if isinstance(group, asyncio.TaskGroup) and getattr(group, "_on_completed_fut", None) is not None:
            return getattr(group, "_parent_task", None)
    return None


def _job_of(thread: threading.Thread) -> list[FrameType] | None:
    """Return the thread's frames if it is a worker of a pool."""
    frames, frame = [], sys._current_frames().get(thread.ident or 0)
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames if any(frame.f_globals.get("__name__") in _POOL_MODULES for frame in frames) else None


def _is_used_by(job: list[FrameType], lock: BaseLock[Any]) -> bool:
    """Return whether one of the frames has entered the lock's block, or has it in a local variable or ``ExitStack``."""
    if getattr(getattr(lock, "_block", None), "frame_id", 0) in map(id, job):
        return True
    own = (frame for frame in job if not frame.f_globals.get("__name__", "").startswith("holdfast."))
    values = [value for frame in own for value in list(frame.f_locals.values())]
    for stack in [value for value in values if type(value) is ExitStack]:
        values += [getattr(leave, "__self__", None) for _, leave in list(getattr(stack, "_exit_callbacks", ()))]
    locks = (value for value in values if issubclass(type(value), BaseLock))
    return any(place._hold is lock._hold for each in locks for place in each._places)


def _is_kept(hold: AnyHold, wanted: str, job: list[FrameType] | None) -> bool:
    """Return whether the taker keeps the lock itself, as opposed to having left its release to other code."""
    lock = _lock_of(hold)
    if lock is None or isinstance(hold.listener, Attempt):
        return lock is not None
    try:
        if type(lock) not in weakref.ProxyTypes:  # The program has dropped the lock object.
            return not lock._is_named
        if lock._is_named and not lock.in_block:  # The program may have passed the LockID to another process.
            return False
        if job is not None and not _is_used_by(job, lock):
            return False
        # A loop that acquires a permit for each task that it starts is a common way to limit concurrency.
        is_throttle = hold.name == wanted and hold.options is not None and hold.options.mode == Mode.PERMITS
        return lock.in_block or not is_throttle
    except ReferenceError:
        return False
