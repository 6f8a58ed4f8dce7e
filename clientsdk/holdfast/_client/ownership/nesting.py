"""Decides which of the acquires of a reentrant lock belong to the running code, and into which grant it may nest."""

from __future__ import annotations

import asyncio
import threading
import weakref
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast._client.callbacks import CallbackChain
from holdfast._util.blocks import WithBlock
from holdfast._util.index import Index
from holdfast._util.introspection import get_frame
from holdfast._util.process_id import current_fork_marker
from holdfast._util.tables import first_keys
from holdfast.errors import LockLost, NotHeld
from holdfast_common.protocol.frames import Reason

from .lineage import AcquireCall, acquiring_ancestors
from .probes import Task, current_pool_job, find_wait_for_callers, generator_id
from .sharing import SharedLockObject
from .threads import ThreadOwnership


@dataclass(eq=False)
class ReentrantGrant:
    """An ordinary held lock, with the acquires that rely on it."""

    lock: Any
    owner: Hashable
    acquires: list[NestedAcquire] = field(default_factory=list)
    mutex: threading.RLock = field(default_factory=threading.RLock)
    """The mutex for ``acquires``, because another thread may release while the owner nests."""

    @property
    def has_block(self) -> bool:
        return any(acquire.is_block for acquire in self.acquires)

    def collect_callbacks(self) -> None:
        """Subscribe the callbacks of each lock object that has an acquire, once per object."""
        lists = {id(acquire.callbacks): acquire.callbacks for acquire in self.acquires}
        self.lock._callbacks = CallbackChain(*lists.values())


@dataclass(eq=False)
class NestedAcquire:
    """One acquire or block. It does not refer to its grant, so that a dropped lock is noticed at once."""

    callbacks: list[Callable[[Reason], object]]
    is_block: bool = False
    generator_id: int = 0
    """The id of the frame of the generator that has entered the block. Another task or thread may resume it."""
    statement: WithBlock | None = None


_Entry = tuple[NestedAcquire, ReentrantGrant]

_grants: Final[weakref.WeakValueDictionary[Hashable, ReentrantGrant]] = weakref.WeakValueDictionary()
"""The grants by client, name and hash of the owner. A reference to a task could keep a dropped lock alive."""


class NestedOwnership(SharedLockObject[Any]):
    """Files the acquires of a reentrant lock object by owner, and finds those of the caller."""

    _client_key: object
    _acquires: dict[NestedAcquire, ReentrantGrant]
    _index: Index[NestedAcquire]
    """The acquires by the hash of each possible owner, and by the generator that has entered their block."""
    _block_loss: LockLost | NotHeld | None
    """The loss that has ended the acquire of ``try_lock`` or ``hand_over``. A late release raises it too."""

    # Provided by the subclasses for tasks and threads.

    def _current_owner(self) -> Hashable:
        """Return the identity of the calling task, thread or job of a pool thread."""
        raise NotImplementedError

    def _may_be_owners_helper(self, grant: ReentrantGrant) -> bool:
        """Return whether the caller may be a helper of the grant's owner."""
        return False

    def _possible_owners(self, grant: ReentrantGrant) -> list[Hashable]:
        """Return the grant's owner, and those who may own the grant later or have helpers that work for it."""
        return [grant.owner]

    def _callers_principals(self) -> list[Hashable]:
        """Return the owners whose helper the caller may be."""
        return []

    # Filing grants and acquires.

    def _grant_of(self, owner: Hashable) -> ReentrantGrant | None:
        return _grants.get((self._client_key, self._hold.name, hash(owner)))

    def _register(self, grant: ReentrantGrant, owner: Hashable) -> None:
        _grants[self._client_key, self._hold.name, hash(owner)] = grant

    def _register_outermost(self, grant: ReentrantGrant, owner: Hashable) -> None:
        """Let the owner of a new grant nest into it."""
        self._register(grant, owner)

    def _identify_block(self, acquire: NestedAcquire) -> None:
        """Record the generator, if any, that is entering the block of ``acquire``."""
        frame = get_frame(1)
        acquire.generator_id = generator_id(frame.f_back or frame)  # A raw thread may have no other frame.

    def _file(self, acquire: NestedAcquire, grant: ReentrantGrant) -> None:
        keys: list[Hashable] = [*map(hash, self._possible_owners(grant))]
        self._index.file(acquire, [*keys, ("generator", acquire.generator_id)] if acquire.generator_id else keys)

    # Finding the caller's acquire.

    def _find_own_grant(self) -> ReentrantGrant | None:
        """Return the grant of the caller's latest acquire, or else of the latest acquire of any owner."""
        acquires = self._own_acquires() or self._entries(first_keys(self._acquires, 1, reversed))
        return acquires[-1][1] if acquires else None

    def _acquire_to_release(self) -> _Entry:
        """Return the acquire that ``release()`` ends, preferring the caller's own and those outside ``with``."""
        acquires = self._own_acquires() or list(self._acquires.copy().items())
        acquires = [(acquire, grant) for acquire, grant in acquires if acquire in grant.acquires]
        return self._choose_acquire([entry for entry in acquires if not entry[0].is_block] or acquires)

    def _acquire_to_exit(self) -> _Entry:
        """Return the acquire whose block the program is leaving."""
        generator = generator_id(get_frame(2))
        likely = self._entries(self._index.get(("generator", generator))) if generator else self._own_acquires()
        if blocks := [entry for entry in likely if entry[0].is_block and entry[0].generator_id == generator]:
            return self._choose_acquire(blocks)
        if own_blocks := [entry for entry in self._own_acquires() if entry[0].is_block] if generator else []:
            return own_blocks[-1]
        blocks = [entry for entry in self._acquires.copy().items() if entry[0].is_block]
        return self._choose_acquire([entry for entry in blocks if entry[0].generator_id == generator] or blocks)

    def _choose_acquire(self, acquires: list[_Entry]) -> _Entry:
        """Return the caller's latest acquire, or else the latest one of the oldest grant."""
        if not acquires:
            raise self._block_loss or NotHeld(f"lock {self._hold.name!r} is not held")
        if own := self._filter_own_acquires(acquires):
            return own[-1]
        if len({grant for _, grant in acquires if grant.lock._is_valid}) > 1:
            name = self._hold.name
            raise NotHeld(f"the lock object for {name!r} has several grants: release the result of hand_over()")
        return [entry for entry in acquires if entry[1] is acquires[0][1]][-1]

    def _own_acquires(self) -> list[_Entry]:
        owner = self._current_owner()
        if own := [entry for entry in self._entries(self._index.get(hash(owner))) if entry[1].owner == owner]:
            return own
        inherited = [each for other in reversed(self._callers_principals()) for each in self._index.get(hash(other))]
        return self._filter_own_acquires(self._entries(inherited))

    def _filter_own_acquires(self, acquires: list[_Entry]) -> list[_Entry]:
        """Return the acquires of the calling task or thread, or else those of an owner that it may be working for."""
        owner = self._current_owner()
        own = [entry for entry in acquires if entry[1].owner == owner]
        return own or [entry for entry in acquires if self._may_be_owners_helper(entry[1])]

    def _entries(self, acquires: list[NestedAcquire]) -> list[_Entry]:
        return [(acquire, grant) for acquire in acquires if (grant := self._acquires.get(acquire)) is not None]


class TaskNesting(NestedOwnership):
    """Lets a task nest into its own grant, also if ``wait_for`` runs one of the acquires in a helper task."""

    def _owner_of_call(self, call: AcquireCall | None) -> tuple[Hashable, bool]:
        """Return the task for which the running one acquires, and whether that acquire may nest."""
        task = asyncio.current_task()
        owner = task if call is None else call.task
        return owner, owner is task or any(caller is owner for caller, _ in find_wait_for_callers(task))

    def _give_to_block(self, grant: ReentrantGrant, task: Task) -> None:
        """Make ``task`` the only owner of a grant under which it starts the first block."""
        grant.lock._forget_owner()
        grant.lock._owner = task

    def _current_owner(self) -> asyncio.Task[object] | None:
        return self._caller()

    def _possible_owners(self, grant: ReentrantGrant) -> list[Hashable]:
        call = grant.lock._acquire_call
        return [grant.owner, *(task for task, _ in grant.lock._wait_for_callers), *([call.task] if call else ())]

    def _callers_principals(self) -> list[Hashable]:
        return [*acquiring_ancestors()]

    def _may_be_owners_helper(self, grant: ReentrantGrant) -> bool:
        call, task = grant.lock._acquire_call, self._current_owner()
        return call is not None and task is not None and bool(call.has_spawned(task))

    def _grant_of(self, owner: Hashable) -> ReentrantGrant | None:
        grant = super()._grant_of(owner)
        if grant is not None and isinstance(grant.owner, asyncio.Task) and grant.owner.done():
            # Python 3.11's wait_for has returned it to its caller.
            grant.owner = grant.lock._wait_for_caller or grant.owner
        return grant

    def _register_outermost(self, grant: ReentrantGrant, owner: Hashable) -> None:
        """Also register the grant for the tasks that ran its acquire through ``asyncio.wait_for``."""
        super()._register_outermost(grant, owner)
        for caller, _ in grant.lock._wait_for_callers:
            if (known := self._grant_of(caller)) is None or not known.acquires:
                self._register(grant, caller)


class ThreadNesting(NestedOwnership):
    """Lets a thread nest into its own grant, but not into that of an earlier job or of the parent process."""

    def _current_owner(self) -> Hashable:
        return current_fork_marker(), threading.current_thread(), current_pool_job()

    def _give_to_caller(self, lock: ThreadOwnership) -> None:
        """Make the calling thread and its current job the owner of the ordinary lock of a grant."""
        lock._owner, lock._job = threading.current_thread(), current_pool_job()
