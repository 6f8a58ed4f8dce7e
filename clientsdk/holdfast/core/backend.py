"""The interface between a lock object and the back end that holds its lock.

There are two back ends, and neither does I/O or reads a clock of its own. :class:`holdfast.core.lock.Hold` talks to a
router, and :class:`holdfast.core.agent.hold.AgentHold` talks to the local agent. Both follow these rules:

- A hold leaves the HELD state only when its owner releases it or through ``lose``, which notifies the listener once.
- A method that takes a waiter may complete the waiter before it returns.
- An acquire that fails or is cancelled leaves no hold or queue entry behind.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from holdfast_common.protocol.frames import Loss, Options, Reason

from .base_hold import Listener, State
from .duration import DurationLimit
from .lock import SessionOfLocks
from .runtime import Waiter
from .trace import TraceContext


class Backend(Protocol):
    """The client that a hold belongs to."""

    @property
    def ready(self) -> bool:
        """Whether an acquire may be issued now."""

    @property
    def closing(self) -> bool:
        """Whether the client rejects new requests."""

    @property
    def closed(self) -> bool:
        """Whether the client is closed, or belongs to the parent of this forked process."""

    @property
    def has_clock_jumped(self) -> bool:
        """Whether the wall clock has jumped ahead since it was last checked: the machine may have been suspended."""

    @property
    def tenant(self) -> int: ...

    @property
    def signing_key(self) -> bytes:
        """The key that signs LockIDs."""

    def clock(self) -> float:
        """Return the time in milliseconds, on the clock that leases are measured with."""

    def after(self, delay_ms: float, callback: Callable[[], None], /) -> None:
        """Run the callback after a delay."""

    def check_open(self) -> None:
        """Raise :class:`ClientClosed` if the client rejects new requests."""

    def check_acquire(self, name: str, options: Options | None) -> None:
        """Raise an error if the service is already known to reject this acquire."""


class RenewableLease(Protocol):
    """The lease under which a lock is held."""

    ttl_ms: int

    def renew(self, waiter: Waiter, trace: TraceContext | None = None) -> None:
        """Renew the lease now. The waiter completes when the service responds."""


class BackendHold(Protocol):
    """The state of one lock from acquire to release. A lock object takes a new hold for each acquire."""

    ttl_ms: int
    wait_ms: int
    options: Options | None
    is_id_exposed: bool
    """Whether the program has read the LockID of a plain lock, or the token of one with ``renew=False``."""
    trace: TraceContext | None
    """The trace context that is sent with acquires and releases while it is set."""
    lost_listener: Listener | None
    """A weak proxy of the listener of a lost lock, which knows whether the program still works under it."""

    @property
    def core(self) -> Backend: ...

    @property
    def name(self) -> str: ...

    @property
    def session(self) -> SessionOfLocks | None: ...

    @property
    def renews(self) -> bool:
        """Whether the lease is renewed automatically."""

    @property
    def state(self) -> State: ...

    @property
    def token(self) -> int:
        """The fencing token of the latest grant, or 0 if the latest acquire has none."""

    @property
    def loss(self) -> Loss | None:
        """The loss that the release of a lost lock reports to the service."""

    @loss.setter
    def loss(self, loss: Loss | None) -> None: ...

    @property
    def reason(self) -> Reason:
        """The reason why the latest grant was lost, or ``NONE``."""

    @property
    def reason_text(self) -> str:
        """The explanation that came with the loss."""

    @property
    def refusal_text(self) -> str:
        """The explanation that an expiry will have because the service rejects the API key, or an empty string."""

    @property
    def until_ms(self) -> float:
        """The time until which the lock is certainly held, or 0 if it is not held."""

    @property
    def duration_limit(self) -> DurationLimit | None:
        """The limit of the held lock, if it has one."""

    @property
    def in_doubt(self) -> bool:
        """Whether the machine may have been suspended since ``until_ms`` was computed."""

    @property
    def lease(self) -> RenewableLease | None: ...

    @property
    def release_waiter(self) -> Waiter | None:
        """The waiter for the lock's pending release, if there is one."""

    def acquire(self, waiter: Waiter, listener: Listener | None) -> None:
        """Request the lock. The waiter completes when the lock is held, or fails if it cannot be acquired."""

    def set_listener(self, listener: Listener) -> object:
        """Replace the listener that was passed to :meth:`acquire`."""

    def limit_silence(self, max_hold_ms: int) -> None:
        """Shorten the time for which an agent renews the lock without a sign of life from this process."""

    def limit_duration(self, duration: DurationLimit) -> None:
        """Make the current grant end at the limit. Do nothing if the lock is not held."""

    def check_expiry(self) -> None:
        """Detect a loss that no timer or message has reported yet."""

    def lose(self, reason: Reason, text: str = "") -> None:
        """Move from HELD to LOST and notify the listener. Do nothing in any other state."""

    def release(self, waiter: Waiter | None) -> None:
        """Release a held or lost lock. The waiter gets the response or the first error; retries continue after an
        error."""

    def release_by_token(self, waiter: Waiter) -> None:
        """Release the lock for a caller that knows its LockID, and notify the listener."""

    def cancel_or_release(self) -> None:
        """Cancel the acquire or release the lock. Only forget a lost grant that another process may have renewed."""
