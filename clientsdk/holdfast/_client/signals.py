"""An event with a value, which is set at most once and which any number of tasks can await."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from typing import Generic, TypeVar

T = TypeVar("T")


class Signal(Generic[T]):
    """An event with a value, such as :attr:`holdfast.Lock.lost`. It is set at most once.

    ``await signal`` waits until the signal is set and returns the value. Cancelling one waiting task does not affect
    the others.
    """

    __slots__ = ("_value", "_waiters")

    def __init__(self) -> None:
        self._value: T | None = None
        self._waiters: dict[asyncio.Future[T], None] = {}

    def __repr__(self) -> str:
        return "<holdfast.Signal unset>" if self._value is None else f"<holdfast.Signal set to {self._value!r}>"

    @property
    def value(self) -> T | None:
        """The value of the signal, or ``None`` if it is not set yet."""
        return self._value

    def is_set(self) -> bool:
        """Return whether the signal has been set."""
        return self._value is not None

    def set(self, value: T) -> None:
        """Set the signal and wake all waiting tasks. Later calls have no effect.

        Args:
            value: The value that the waiting tasks receive. It must not be ``None``.
        """
        if self._value is not None:
            return
        self._value = value
        waiters, self._waiters = self._waiters, {}
        for waiter in waiters:
            if not waiter.done() and not waiter.get_loop().is_closed():
                waiter.set_result(value)

    async def wait(self) -> T:
        """Wait until the signal is set. Use this where a coroutine is required, as in ``asyncio.create_task``.

        Returns:
            The value of the signal.
        """
        return await self

    def __await__(self) -> Generator[object, None, T]:
        if self._value is not None:
            return self._value
        waiter: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = None
        try:
            return (yield from waiter)
        finally:
            self._waiters.pop(waiter, None)
