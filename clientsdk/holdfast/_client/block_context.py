"""Keeps the grant of each block in the context, so that a helper which outlives the block gets no later token.

Tasks, an event loop's timers and servers, ``asyncio.Runner``, ``asyncio.to_thread`` and ``copy_context().run`` pass the
context on. So does ``Thread`` if ``sys.flags.thread_inherit_context`` is set, as in free-threaded Python 3.14. A pool's
thread then keeps the context of the call that started it, for all later jobs.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextvars import ContextVar
from copy import copy
from typing import Any, Final, TypeVar, cast
from weakref import ref

from .grant import RELEASED, Grant

G = TypeVar("G", bound=Grant[Any])

_SWEEP_INTERVAL: Final = 32
_blocks: Final[ContextVar[Mapping[ref[Any], Block]]] = ContextVar("holdfast blocks", default={})  # noqa: B039 - constant
"""The innermost block on each lock object. Contexts share the mapping, so every change copies it."""


class Block:
    """A block's grant. The reference is weak, because a timer's context must not keep a task or a client alive."""

    __slots__ = ("grant_ref", "hold", "keeps_grant")

    def __init__(self, grant: Grant[Any]) -> None:
        self.grant_ref, self.hold, self.keeps_grant = ref(grant), grant.hold, False

    def grant(self, template: G) -> G:
        """Return the record, or else an ended one that reports the same loss."""
        if (grant := self.grant_ref()) is None:
            grant = template.blank()
            grant.hold, grant.phase = self.hold, RELEASED
        return cast(G, grant)


def find(lock: object) -> Block | None:
    return blocks.get(ref(lock)) if (blocks := _blocks.get()) else None


def enter(lock: object, handle: object, grant: Grant[Any]) -> Block | None:
    """Record the start of a block, whose ``as`` target is ``handle``, and return the block that it hides."""
    blocks, key = _blocks.get(), ref(lock)
    if len(blocks) % _SWEEP_INTERVAL >= _SWEEP_INTERVAL - 2:  # Each task of an endless chain may add two entries.
        blocks = {each: block for each, block in blocks.items() if each() is not None}
    block = grant.holder.block = Block(grant)
    _blocks.set({**blocks, key: block, ref(handle): block})
    return blocks.get(key)


def leave(lock: object, grant: Grant[Any], outer: Block | None) -> None:
    """Record the end of a block, unless another context has entered it."""
    blocks, key = {**_blocks.get()}, ref(lock)
    if (block := blocks.pop(key, None)) is not None and block.grant_ref() is grant:
        block.keeps_grant = True  # An acquire that the block has started may still succeed.
        blocks = blocks and {each: other for each, other in blocks.items() if other is not block}
        _blocks.set(blocks if outer is None else {**blocks, key: outer})


def start_acquire(lock: Any) -> None:
    """Give the caller an entry that earlier helpers do not share, unless it runs their block and has lost nothing."""
    if (block := find(lock)) is None:
        return
    grant, ownership = block.grant(lock._grant), lock._ownership
    runs_block = grant.in_block and ownership.is_own(grant, ownership.caller())
    keeps_grant = runs_block and grant.is_valid  # The acquire is for a further grant, unless the block releases first.
    if not (keeps_grant or (runs_block and grant.phase is RELEASED and not grant.hold.reason)):
        shared, block = block, copy(block)
        _blocks.set({key: block if each is shared else each for key, each in _blocks.get().items()})
    block.keeps_grant = keeps_grant


def finish_acquire(lock: object, grant: Grant[Any]) -> None:
    block = find(lock)
    if block is not None and (not block.keeps_grant or (grant.holder.block is block and not block.hold.reason)):
        block.grant_ref, block.hold = ref(grant), grant.hold
