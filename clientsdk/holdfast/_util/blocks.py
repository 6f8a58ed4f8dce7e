"""Detects a ``with`` statement that has ended without calling its ``__exit__``.

Python can run a signal handler at the end of ``__enter__`` and at the start of ``__exit__``. If the handler raises, the
statement ends, and no ``try`` inside those methods sees it. But the statement looks up ``__exit__`` before it calls
``__enter__``, and drops the result however it ends. So each statement gets its own callable, and a weak reference
reports when that callable is dropped::

    def __enter__(self):
        self._block = watch_block(self, self._clean_up)

    @detect_skipped_exit
    def __exit__(self, *error):
        try:
            self._block = None  # from here on this method cleans up
            ...

A traceback or another thread may keep the block alive after the manager has dropped it, and the cleanup then runs even
after ``__exit__``. So the cleanup must not affect a later block of the same manager.

Only ``with`` statements are watched. ``ExitStack`` and programs that call the methods themselves may drop a reference
to ``__exit__`` while they still rely on the block.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar, cast

from holdfast._util.introspection import get_frame, starts_with_statement

Exit = TypeVar("Exit", bound=Callable[..., object])

_thread_state: Final[Any] = threading.local()
"""The statements that are about to call ``__enter__``, by manager, because a signal handler may run another first."""


class WithBlock(weakref.ref["partial[object]"]):
    """One execution of a ``with`` statement. It is watched for as long as the context manager keeps this object."""

    __slots__ = ("__weakref__", "clean_up", "frame_id")

    clean_up: Callable[[], object]
    """The cleanup function. It is unset until ``__enter__`` has something to clean up."""
    frame_id: int


class _WatchedExit:
    __slots__ = ("_exit",)

    def __init__(self, exit_: Callable[..., object]) -> None:
        self._exit = exit_

    def __get__(self, manager: object, owner: type | None = None) -> Callable[..., object]:
        """Bind ``__exit__``, with a weak reference that fires when the ``with`` statement drops it, even uncalled."""
        if manager is None:
            return self._exit
        # Do not use a bound method, which Python drops before the call. No frame or traceback refers to this partial.
        bound = partial(self._exit, manager)
        frame = get_frame(1)
        if starts_with_statement(frame):
            block = WithBlock(bound, _on_statement_end)
            block.frame_id = id(frame)
            _thread_state.__dict__[id(manager)] = block
        return bound


def detect_skipped_exit(exit_: Exit) -> Exit:
    """Decorate the ``__exit__`` of a context manager that uses :func:`watch_block`."""
    return cast(Exit, _WatchedExit(exit_))


def watch_block(manager: object, clean_up: Callable[[], object] | None = None) -> WithBlock | None:
    """Call ``clean_up`` if the statement that is entering ``manager`` ends while the returned block is still
    referenced.

    Call this first in ``__enter__``; the block's ``clean_up`` can be set later. Return None if ``__enter__`` was not
    called by a ``with`` statement.
    """
    block: WithBlock | None = _thread_state.__dict__.pop(id(manager), None)
    if block is None or block() is None:
        return None
    if clean_up is not None:
        block.clean_up = clean_up
    return block


def _on_statement_end(block: WithBlock) -> None:
    """Run the cleanup of a ``with`` statement that has ended without calling ``__exit__``."""
    # The garbage collector clears weak references before it closes a generator, whose block has not ended yet.
    if hasattr(block, "clean_up") and id(get_frame().f_back) == block.frame_id:
        block.clean_up()
