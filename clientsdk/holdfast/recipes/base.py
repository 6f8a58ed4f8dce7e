"""What the recipes' locks share. They take several steps to acquire, and are then held and lost like any lock."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Iterable
from math import inf
from types import TracebackType
from typing import Self

from holdfast.connector import Connector
from holdfast.core.lock import HELD, LOST, Hold
from holdfast.errors import AlreadyHeld, InvalidArgument
from holdfast.lock import Lock
from holdfast.protocol.frames import Options
from holdfast.protocol.limits import WAIT_MS_MAX
from holdfast.protocol.names import check_name


class WaitLimit:
    """One ``wait`` for all steps of an acquire."""

    def __init__(self, link: Connector, wait_ms: int) -> None:
        self._clock = link.core.clock
        self._until_ms = self._clock() + wait_ms if wait_ms < WAIT_MS_MAX else inf
        self.seconds = wait_ms / 1000 if wait_ms < WAIT_MS_MAX else None
        self.only_tries = wait_ms == 0

    @property
    def is_over(self) -> bool:
        return self._clock() >= self._until_ms

    @property
    def left_ms(self) -> int:
        """The wait of the next request."""
        return 0 if self.only_tries else round(min(max(self._until_ms - self._clock(), 1), WAIT_MS_MAX))


class RecipeLock(Lock):
    def __init__(self, link: Connector, name: str, ttl_ms: int, wait_ms: int, options: Options | None) -> None:
        super().__init__(link, name, ttl_ms, wait_ms, options, None, True)
        self._name = name
        self._ttl_ms = ttl_ms
        self._options = options
        self._is_taking = False
        self._was_acquired = False
        # With None, Lock judges by its hold alone whether a task uses the object. Between two steps that is wrong.
        self._others = {}

    def __bool__(self) -> bool:
        """``if client.once(...):`` would run the job on every host."""
        if not self._mine()._was_acquired:
            raise TypeError(f"{self._name!r} is not acquired yet: use a 'with' block, or test acquire(blocking=False)")
        return True

    async def _obtain(self, limit: WaitLimit) -> None:
        """The recipe's steps. They end with ``_hold`` held, or raise."""
        raise NotImplementedError

    def _copy(self) -> Self:
        """An unused one on the same terms."""
        raise NotImplementedError

    def _another(self) -> Self:
        if self._callbacks is None:
            self._callbacks = []
        other = self._copy()
        other._callbacks = self._callbacks
        return other

    def _tidy(self) -> None:
        super()._tidy()
        self._others = self._others or {}

    @property
    def idle(self) -> bool:
        return not self._is_taking and super().idle

    async def take(self, wait_ms: int | None = None) -> None:
        self._hold.check_clock()
        if self._is_taking or self._hold.state is HELD:
            raise AlreadyHeld(f"this object of {self._name!r} is in use; make another")
        if self._hold.state is LOST:
            lost = self._not_held()
            self.let_go()
            if self.in_block:
                # The block was meant for the name, window or term that was acquired before it.
                raise lost
        if self._lost is not None and self._lost.is_set():
            self._lost = None
        self._released_by_id, self.handed_out = None, False
        wait_ms = self._wait_ms if wait_ms is None else wait_ms
        self._hold = self._new_hold(self._name, wait_ms)
        self._is_taking = True
        try:
            await self._obtain(WaitLimit(self._link, wait_ms))
            self._was_acquired = True
        except BaseException:
            self.abandon()
            raise
        finally:
            self._is_taking = False

    def _block_ends(self, error: type[BaseException] | None) -> None:
        """Called before :meth:`leave`, with what the block has raised."""

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._entered_by(asyncio.current_task(self._link.loop))._block_ends(exc_type)
        await super().__aexit__(exc_type, exc, traceback)

    def _new_hold(self, name: str, wait_ms: int) -> Hold:
        return Hold(self._link.core, name, self._ttl_ms, wait_ms, self._options, None, True)

    async def _take_by_name(self, limit: WaitLimit) -> None:
        await super().take(limit.left_ms)

    def _adopt(self, hold: Hold) -> None:
        """Take over what an attempt has acquired."""
        hold.trace = None
        hold.listen(weakref.proxy(self))
        self._hold = hold


def names_of(names: Iterable[str]) -> list[str]:
    """Checked, in their order, each once."""
    if isinstance(names, str | bytes) or not isinstance(names, Iterable):
        raise InvalidArgument(f"names is a list of lock names such as ['a', 'b'], not {names!r:.40}")
    found = list(names)
    for name in found:
        check_name(name)
    return list(dict.fromkeys(found))
