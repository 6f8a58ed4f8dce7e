"""The interface between a program and its surroundings.

Code that serves both threads and tasks is written as coroutines, which never suspend in a thread.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from inspect import isawaitable
from types import FrameType
from typing import Any, Protocol

Condition = Callable[[], object]
Handler = Callable[[FrameType | None], None]


async def result_of(call: Any) -> Any:
    """Return the result of a call of either client."""
    return await call if isawaitable(call) else call


def run_blocking(work: Coroutine[Any, Any, None]) -> None:
    for _ in work.__await__():
        raise AssertionError("a coroutine must not suspend in a thread")


class Stage(Protocol):
    """The clients, the clock and the network. For tasks, the methods that inject faults may return awaitables."""

    is_simulated: bool
    has_agent: bool
    tick_s: float
    lateness_s: float
    """The time by which an acquire may exceed its deadline."""
    patience_s: float
    """The time after which a wait counts as a hang."""
    prefix: str
    """The start of the running program's lock names."""
    client: Any
    rival: Any
    """A second client, which is never disconnected."""

    def run(self, record: Any) -> None:
        """Run the program whose plan is in the record."""

    def now_s(self) -> float:
        """Return the time since the start of the program."""

    def cut_off(self) -> Any:
        """Close the connection over which the client's requests reach the service."""

    def heal(self) -> Any:
        """Let the client connect again."""

    def expire(self, name: str) -> Any:
        """Expire the leases of a lock's holders. Only a simulated stage can do that."""


class ThreadStage(Stage, Protocol):
    def wait(self, condition: Condition, seconds: float) -> None:
        """Block until the condition is true or the time has passed."""

    def may_hold_up(self) -> bool:
        """Return whether the calling thread belongs to the stage."""

    def hold_up(self, condition: Condition, seconds: float) -> None:
        """Block like :meth:`wait`, in a thread that may hold mutexes."""

    def signal_self(self, handler: Handler, frame: FrameType) -> None:
        """Send a signal to the calling thread, which is at the start of ``frame``."""

    def signal_waiter(self, handler: Handler, ident: int) -> None:
        """Send a signal to another thread."""

    def may_signal(self) -> bool:
        """Return whether the calling thread can run signal handlers."""

    def abandon(self) -> None:
        """Stop waiting for a program that hangs."""
