"""Finds out which processes of a job have already received a signal, so that none of them gets it twice.

A service manager signals every process of a service, one after another. This process then sees two copies: its own, and
the one that the command's parent relays. A terminal signals only this process's group.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import signal
from collections.abc import Callable
from dataclasses import dataclass, field

from ._terminal import GroupSignals

_SENDER_S = 0.2
"""The time that a sender gets to signal the other processes."""
_RELAY_S = 2.0
"""The further time that the command's parent gets to relay its copy on a busy machine."""


class Reach(enum.Enum):
    """The processes that a sender has signalled."""

    HOLDFAST = enum.auto()
    GROUP = enum.auto()
    JOB = enum.auto()


@dataclass(eq=False)
class _Signal:
    number: int
    is_witnessed: bool = False
    direct: asyncio.Event = field(default_factory=asyncio.Event)
    relayed: asyncio.Event = field(default_factory=asyncio.Event)


class Signals:
    """Merges the copies of each signal, and then calls ``deliver`` once with its number and its reach."""

    def __init__(self, deliver: Callable[[int, Reach], None], *, shares_group: bool) -> None:
        self._deliver = deliver
        self._shares_group = shares_group
        self._witness = GroupSignals(own_session=not shares_group)
        self.pending: dict[_Signal, asyncio.Task[None]] = {}
        self.interrupted = False
        """Whether the user has pressed Ctrl-C."""

    def add(self, signum: int, *, relayed: bool) -> None:
        """Record a signal that this process has received, or that the command's parent has ``relayed``."""
        for sent in [*self.pending, _Signal(signum)]:
            copy = sent.relayed if relayed else sent.direct
            if sent.number == signum and not copy.is_set():
                break
        copy.set()
        if self._shares_group and not relayed:  # Check at once, because a second Ctrl-C needs a new witness.
            sent.is_witnessed = self._witness.consume(signum)
            self.interrupted |= sent.is_witnessed and signum == signal.SIGINT
        if sent not in self.pending:
            self.pending[sent] = asyncio.create_task(self._settle(sent))

    def close(self) -> None:
        for task in self.pending.values():
            task.cancel()
        self._witness.close()

    async def _settle(self, sent: _Signal) -> None:
        await asyncio.sleep(_SENDER_S)
        reach = Reach.HOLDFAST
        if sent.is_witnessed or (self._witness.is_running and self._witness.consume(sent.number)):
            if self._shares_group:
                reach = Reach.GROUP
            else:  # The witness alone proves nothing, because an earlier "killall cat" may have signalled it.
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_RELAY_S):
                        await sent.relayed.wait()
            if sent.relayed.is_set():
                reach = Reach.JOB
        del self.pending[sent]
        self._deliver(sent.number, reach)
