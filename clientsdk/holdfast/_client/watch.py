"""The asynchronous iterator that ``Client.watch`` returns."""

from __future__ import annotations

from typing import Self

from holdfast._client.info import LockInfo, lock_info
from holdfast._transport.base import Transport
from holdfast.core.watch import Watch


class Watching:
    """An asynchronous iterator over the states of watched names. Create it with :meth:`holdfast.Client.watch`.

    The watch runs until the client is closed, :meth:`aclose` is called, or the iterator is garbage collected.
    Cancelling a pending ``anext``, for example by a timeout, loses no change: the next call returns it.
    """

    def __init__(self, transport: Transport, target: str, *, prefix: bool) -> None:
        self._transport = transport
        self._client = transport.client_ref()
        self._watch = Watch(transport.core, target, prefix=prefix)

    def __repr__(self) -> str:
        return f"<holdfast.Watching {self._describe()} {'open' if self._watch.lives else 'closed'}>"

    def _describe(self) -> str:
        """Return the part of the ``repr`` that identifies the watched names."""
        watch = self._watch
        return f"prefix={watch.target!r}" if watch.prefix else repr(watch.target)

    @property
    def is_complete(self) -> bool:
        """Whether the initial state has arrived from every shard group, and every state that has arrived was yielded.

        While this is false, a name that was not yielded may be in use, for example because its group is down.
        """
        watch = self._watch
        return watch.lives and self._transport.core.ready and not (watch.unread_groups or watch.changed)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> LockInfo:
        changed = self._watch.changed
        if not self._transport.core.ready and self._watch.lives:
            await self._transport.ready()
        if self._watch.lives:
            self._transport.check_caller()
        if not changed:
            waiter = self._transport.waiter()
            self._watch.wait(waiter)
            await waiter
        if not changed:
            raise StopAsyncIteration
        return lock_info(self._watch.pop_change())

    async def aclose(self) -> None:
        """Stop watching. A pending ``anext`` raises ``StopAsyncIteration``."""
        self._watch.end()

    def __del__(self) -> None:
        watch = getattr(self, "_watch", None)
        if watch is not None and watch.lives:
            # The finalizer can run in any thread, so pass the work to the transport.
            self._transport.call_soon(watch.end)
