"""The blocking iterator that ``Client.watch`` returns."""

from __future__ import annotations

import weakref
from collections.abc import Generator
from typing import Any

from holdfast._client import watch
from holdfast._client.info import LockInfo
from holdfast._sync.process import ProcessClient


class Watching(Generator[LockInfo, None, None]):
    """A blocking iterator over the states of watched names. Create it with :meth:`holdfast.sync.Client.watch`.

    It behaves like a generator. The watch runs until the client is closed, ``close()`` is called, the iteration raises
    an error, or the iterator is garbage collected.
    """

    def __init__(self, process: ProcessClient, watching: watch.Watching) -> None:
        self._process = process
        self._states = process.iterate(watching)
        self._watching = weakref.ref(watching)
        """The underlying watch. Only ``_states`` keeps it alive, so that it ends with that generator."""
        self._target = watching._describe()

    def __repr__(self) -> str:
        watching = self._watching()
        is_open = watching is not None and watching._watch.lives
        return f"<holdfast.sync.Watching {self._target} {'open' if is_open else 'closed'}>"

    @property
    def is_complete(self) -> bool:
        """Whether the initial state has arrived from every shard group, and every state that has arrived was yielded.

        While this is false, a name that was not yielded may be in use, for example because its group is down.
        """

        async def read() -> bool:
            watching = self._watching()
            return (
                watching is not None and watching._transport is self._process.client._transport and watching.is_complete
            )

        return self._process.run(read())

    def send(self, value: None, /) -> LockInfo:
        """Wait for the next state, as ``next`` does.

        :meta private:
        """
        return self._states.send(value)

    def throw(self, *error: Any) -> LockInfo:
        """End the watch with an exception, as ``close`` does with ``GeneratorExit``.

        :meta private:
        """
        return self._states.throw(*error)

    def close(self) -> None:
        """Stop watching."""
        self._states.close()
