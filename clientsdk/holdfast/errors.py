"""All exceptions that the SDK raises, including those defined in :mod:`holdfast_common.protocol.errors`."""

from __future__ import annotations

from ast import literal_eval
from collections.abc import Iterator
from contextlib import contextmanager
from copy import copy
from typing import Self

from holdfast_common.protocol.error_messages import QUOTED, accepts_message
from holdfast_common.protocol.errors import (
    BadMessage,
    Conflict,
    Forbidden,
    HoldfastError,
    InvalidArgument,
    InvalidLockID,
    InvalidName,
    Moved,
    NoSuchGroup,
    NotFound,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    Rejected,
    Throttled,
    TooLarge,
    Unauthenticated,
    Unavailable,
    VersionMismatch,
    WrongCluster,
)
from holdfast_common.protocol.frames import MEMORY, Reason
from holdfast_common.protocol.process_info import ProcessInfo
from holdfast_common.protocol.redact import escape_controls

__all__ = [
    "AlreadyHeld",
    "BadMessage",
    "CapacityMismatch",
    "ClientClosed",
    "Conflict",
    "Deadlock",
    "Forbidden",
    "HoldfastError",
    "InvalidArgument",
    "InvalidLockID",
    "InvalidName",
    "LockLost",
    "LockTimeout",
    "Moved",
    "NoSuchGroup",
    "NotDue",
    "NotFound",
    "NotHeld",
    "NotLeader",
    "OutcomeUnknown",
    "Overloaded",
    "QuotaExceeded",
    "Rejected",
    "SessionLost",
    "Throttled",
    "TooLarge",
    "Unauthenticated",
    "Unavailable",
    "VersionMismatch",
    "WrongCluster",
]


def _parse_reason(name: str) -> Reason:
    return Reason[name.upper()]


def _escaped_message(error: Exception) -> str:
    """Format an error that quotes another client. Its ``args`` stay raw, because task queues rebuild it from them."""
    return escape_controls(Exception.__str__(error))


class LockLost(HoldfastError):
    """A lock that was held has been lost.

    Attributes:
        name: The lock name.
        token: The fencing token of the lost grant.
        reason: The cause, as far as the client knows it. It is also ``Reason.EXPIRED`` if the client could not reach
            the service in time to renew the lease.
        text: An explanation, such as the ``reason`` that was passed to ``steal``. It may be empty.
    """

    definite = False
    __str__ = _escaped_message

    @accepts_message(
        rf"lock (?P<name>{QUOTED}) \(token (?P<token>\d+)\) was lost: (?P<reason>\w+)(: )?(?P<text>.*)",
        name=literal_eval,
        token=int,
        reason=_parse_reason,
        text=str,
    )
    def __init__(self, name: str, token: int, reason: Reason, text: str = "") -> None:
        super().__init__(f"lock {name!r} (token {token}) was lost: {reason.name.lower()}{': ' + text if text else ''}")
        self.name = name
        self.token = token
        self.reason = reason
        self.text = text


class SessionLost(HoldfastError):
    """A session has ended, either entirely or in one shard group.

    Attributes:
        reason: The cause, as far as the client knows it.
        names: The names of the locks that were lost with the session.
        text: An explanation, such as the ``reason`` that was passed to ``end_session``. It may be empty.
    """

    __str__ = _escaped_message

    @accepts_message(r"the session was lost: (?P<reason>\w+)(: )?(?P<text>.*)", reason=_parse_reason, text=str)
    def __init__(self, reason: Reason, names: tuple[str, ...] = (), text: str = "") -> None:
        super().__init__(f"the session was lost: {reason.name.lower()}{': ' + text if text else ''}")
        self.reason = reason
        self.names = names
        self.text = text


class LockTimeout(Rejected, TimeoutError):
    """The lock was not acquired within ``wait``. The caller does not hold it and has left its queue.

    ``holder`` is also ``None`` if the service is slow, or if the name itself has no holder, as during a lock delay or
    when a tree lock waits for another name.

    Attributes:
        name: The lock name.
        wait_s: The time limit in seconds, or ``None`` if the caller had set none.
        holder: The process of the lock's oldest holder when the wait ended, or ``None`` if it is unknown or withheld.
        holder_token: The fencing token of that holder, or 0 if the service did not report a holder.
        holder_count: The number of holders, or 0 if the service did not report a holder.
        held_by_caller: Whether the calling thread or task holds the lock itself.
    """

    holder: ProcessInfo | None = None
    holder_token = 0
    holder_count = 0
    held_by_caller = False

    @accepts_message(
        rf"lock (?P<name>{QUOTED}) was not acquired( within (?P<wait_s>\S+) s)?", name=literal_eval, wait_s=float
    )
    def __init__(self, name: str, wait_s: float | None) -> None:
        super().__init__(f"lock {name!r} was not acquired{'' if wait_s is None else f' within {wait_s:g} s'}")
        self.name = name
        self.wait_s = wait_s

    def held_by(self, token: int, count: int, process: ProcessInfo | None, address: str) -> Self:
        """Name the lock's oldest holder, and return this error.

        :meta private:
        """
        self.holder, self.holder_token, self.holder_count = process, token, count
        holder = process or (f"a client at {address}" if address else "another client")
        others = f" and {count - 1} more" if count > 1 else ""
        self.args = (f"{self}: it is held by {holder}{others}",)
        return self

    def after(self, wait_s: float | None) -> LockTimeout:
        """Return a copy for a longer wait, of which this one was the last part.

        :meta private:
        """
        error = LockTimeout(self.name, wait_s)
        error.args = (str(error) + str(self).removeprefix(str(LockTimeout(self.name, self.wait_s))),)
        vars(error).update(vars(self), wait_s=wait_s)
        return error


class NotDue(LockTimeout):
    """The caller must not run a ``once`` job, because the job has already started in this window or is still running.

    Attributes:
        name: The name of the job.
        running: Whether another caller is running the job at this moment.
    """

    @accepts_message(
        rf"job (?P<name>{QUOTED}) (?P<running>is running|(?=was already))", name=literal_eval, running=bool
    )
    def __init__(self, name: str, running: bool = False) -> None:
        super().__init__(name, 0)
        self.args = (f"job {name!r} {'is running elsewhere' if running else 'was already started in this window'}",)
        self.running = running


class Deadlock(Rejected):
    """The caller was part of a deadlock, and its acquire was cancelled to end it.

    This is raised only with ``on_deadlock="raise"``. The caller still holds its other locks, and must release them
    before it tries again. If logging is not configured, the deadlock's warning is then not printed to standard error.

    These rules decide which waits form a deadlock, also for the warning:

    - A task also waits for the tasks that it awaits directly, with ``wait_for`` or ``gather``, or at the end of a
      ``TaskGroup``.
    - A wait for a shared lock or a semaphore counts only if it could not end even after all holders outside the
      deadlock have released.
    - A wait counts even if it has a time limit.
    - A process under ``holdfast lock`` counts as a holder of that lock, and of the locks of the commands further out.

    Three common hand-overs are recognized even without ``hand_over()``:

    - A loop calls ``acquire()`` for each job that it starts, and waits for a name that it acquired for an earlier job.
    - An earlier job of a thread pool has acquired the lock.
    - The program holds the lock outside a ``with`` block and has read its ``id``, with which another process can
      release it.

    These cycles are not detected:

    - Cycles through a lock with ``renew=False``, which expires by itself.
    - Cycles through anything but a Holdfast lock, such as a mutex, a queue, ``Thread.join()`` or ``claim_any``.
    - Cycles through a caller that uses HTTP, gRPC, the Redis protocol or the agent's own protocol.
    - Cycles through a child process, unless it runs under ``holdfast lock`` on Linux or macOS and has inherited the
      environment. ``sudo``, ``env -i`` and containers hide the enclosing command. The shell client does not set the
      variable for this, ``HOLDFAST_TEST_ANCESTRY``.
    - Cycles in which a tree lock is blocked only by a waiter for another name.
    - A loop that calls ``acquire()`` twice for one name, through different lock objects, and never releases it.
    - Cycles that exceed the limits on reports of waits, and cycles in the test kit's simulation.

    Attributes:
        name: The name of the lock that the caller waited for.
        names: The names of the locks that the tasks or threads of the cycle waited for.
    """

    __str__ = _escaped_message

    @accepts_message(rf"lock (?P<name>{QUOTED}) was not acquired because", name=literal_eval)
    def __init__(self, name: str, names: tuple[str, ...] = (), text: str = "") -> None:
        super().__init__(f"lock {name!r} was not acquired because of a deadlock{': ' + text if text else ''}")
        self.name = name
        self.names = names


class NotHeld(Rejected):
    """The operation needs a lock or session that is not held, or the token is not that of the current holder."""


class AlreadyHeld(Rejected):
    """The caller already holds or awaits this lock, through the same session or the same lock object.

    To hold a name several times through one session, pass ``reentrant=True``.
    """


class CapacityMismatch(Rejected):
    """The semaphore is in use with a different capacity than the caller requested.

    Attributes:
        name: The name of the semaphore.
        capacity: The capacity with which the semaphore is in use.
        asked: The capacity that the caller requested.
    """

    @accepts_message(
        rf"semaphore (?P<name>{QUOTED}) is in use with capacity (?P<capacity>\d+), not (?P<asked>\d+)",
        name=literal_eval,
        capacity=int,
        asked=int,
    )
    def __init__(self, name: str, capacity: int, asked: int) -> None:
        super().__init__(f"semaphore {name!r} is in use with capacity {capacity}, not {asked}")
        self.name = name
        self.capacity = capacity
        self.asked = asked


_QUOTA_REMEDIES = {
    "held": "release locks that are not needed",
    "waiters": "let fewer callers wait at once",
    "waiters_per_lock": "wait longer for room in the lock's queue",
    "sessions": "close sessions that are not needed",
}


class QuotaExceeded(Rejected):
    """A quota of the tenant or a limit of the service has been reached.

    Attributes:
        which: The name of the quota or limit. It is ``"memory"`` if the tenant cannot grow because the cluster is short
            of memory.
        limit: The value of the limit. For a quota, this is the tenant's limit in the whole cluster. It is 0 if the
            service did not report it.
    """

    @accepts_message(
        r"(.*?the quota ')?(?P<which>.+?)(' is used up| may be at most)\D*(?P<limit>\d+)?", which=str, limit=int
    )
    def __init__(self, which: str, limit: int | None, shared_out: bool = False) -> None:
        used_up = f"the quota {which!r} is used up" + ("" if limit is None else f": the tenant's limit is {limit}")
        if which == MEMORY:
            used_up += (
                ": the cluster is short of memory, so its largest tenants cannot grow. Release locks or finish offers"
                " that are not needed, or ask the operator for more memory"
            )
        super().__init__(used_up if shared_out or limit is None else f"{which} may be at most {limit}")
        self.which = which
        self.limit = limit or 0

    def __str__(self) -> str:
        # The remedy is not in ``args``, because the attributes are rebuilt from the start of that text.
        text = super().__str__()
        command = f"holdfast tenant set TENANT --quota {self.which}=N"
        raising = f"ask the operator to raise the quota ('{command}')"
        if text == f"metadata_bytes may be at most {self.limit}":
            return f"{text}: shorten the metadata or the checkpoint, or {raising}"
        if self.which not in _QUOTA_REMEDIES or not text.startswith("the quota"):
            return text
        remedy = f"{_QUOTA_REMEDIES[self.which]}, or {raising}"
        if self.which == "held":  # Checkpoints never expire, and a holder would need quota to delete one.
            remedy += ", or delete unused checkpoints ('holdfast locks unmark NAME --checkpoint')"
        return f"{remedy}: {text}"


class ClientClosed(Rejected):
    """The client was closed, or belongs to the parent of this forked process."""


@contextmanager
def after_a_change() -> Iterator[None]:
    """Mark any ``HoldfastError`` that the block raises as not ``definite``, because the call has changed something."""
    try:
        yield
    except HoldfastError as error:
        # Copy the error, because all callers whose operations were in one failed batch receive the same instance.
        indefinite_error = copy(error)
        indefinite_error.definite = False
        raise indefinite_error from error
