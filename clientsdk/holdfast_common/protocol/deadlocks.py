"""The messages of deadlock detection (``docs/internals/adr/0014-deadlock-detection.md``).

The structs are sent by position, also between releases. Only append fields, each with a default.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from .frames import decoder
from .process_info import ProcessInfo

REPORT_EVERY_MS: Final = 1000.0
"""The interval at which a client reports its waits. It is also the time after which a wait is first reported."""
REPORT_BYTES_MAX: Final = 128 * 1024
"""The largest report that a router accepts. A client omits its newest waits to stay below this size."""
TASK_CHARS_MAX: Final = 64


class Wait(Struct, array_like=True, frozen=True, omit_defaults=True):
    """A queued acquire, with the locks that cannot be released until it ends."""

    id: int
    """A random number that identifies the acquire."""
    name: str
    mode: int
    permits: int
    waited_ms: int
    task: str
    """The name of the waiting task or thread."""
    may_fail: bool
    """Whether the program prefers an error to staying in a deadlock."""
    holds: list[tuple[str, int]]
    """The name and the fencing token of each lock."""
    enclosing: list[tuple[str, int]] = []
    """The same for the locks of the ``holdfast lock`` commands that the process runs under. A command may exit without
    waiting for the process, so a cycle through these locks makes no wait fail."""


class WaitReport(Struct, array_like=True, frozen=True):
    """All waits of a client. A report replaces the previous one of the same connection."""

    process: bytes
    """The packed :class:`ProcessInfo`."""
    waits: list[Wait]


class DeadlockWaiter(Struct, frozen=True):
    """A task or thread in a deadlock."""

    waits_for: str
    """The name of the lock that it waits for."""
    holds: list[str]
    """The names of its locks that block waiters of the deadlock."""
    process: ProcessInfo | None
    """Its host, process id and program, unless the client withholds them."""
    task: str
    """The name of the task or thread."""
    address: str
    """The network address of its client or agent."""
    waited_ms: int
    """The time that it had waited when the deadlock was last confirmed, in milliseconds."""
    failed: bool
    """Whether it was chosen to get a ``Deadlock`` error."""


class DeadlockInfo(Struct, frozen=True):
    """A confirmed cycle of tasks or threads that wait for each other's locks."""

    id: str
    """An id that is the same on all routers and in the clients' logs."""
    detected_ms: int
    """The time of the first confirmation in Unix milliseconds."""
    ended: bool
    """Whether the cycle no longer exists."""
    waiters: list[DeadlockWaiter]
    """The first 32 waiters, in the order of the cycle."""
    omitted: int
    """The number of further waiters, including those that wait for names outside the API key's prefix."""


class DeadlockNotice(Struct, array_like=True, frozen=True):
    """A router's notification to a client that has a wait in a deadlock."""

    deadlock: DeadlockInfo
    victim: int
    """The id of the client's wait that must fail, or 0."""


decode_wait_report = decoder(WaitReport)
decode_deadlock_notice = decoder(DeadlockNotice)


def describe(deadlock: DeadlockInfo) -> str:
    """Describe the cycle in one line."""
    parts = [
        f"{each.process or 'a process'}{f', {each.task!r},' if each.task else ''} "
        f"holds {', '.join(map(repr, each.holds)) or 'other locks'} and waits for {each.waits_for!r}"
        for each in deadlock.waiters
    ]
    return "; ".join([*parts, f"and {deadlock.omitted} more"] if deadlock.omitted else parts)
