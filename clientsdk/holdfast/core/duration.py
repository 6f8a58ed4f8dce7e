"""The limit that ``max_duration`` puts on a grant, for both back ends.

The limit caps the hold's deadline, so the holder stops relying on the lock in time even if no timer runs. The hold is
then lost as if its lease had expired. A hung holder never releases its lost lock, and a session or an agent would keep
renewing it, so the client releases it shortly afterwards. If another process may have renewed the lock, the client
hands it over instead.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from holdfast_common.protocol.frames import Options, Reason

CLEANUP_MS: Final = 500.0
"""The time between the loss and the client's release, in which the holder's callbacks and cleanup can run."""


class Timers(Protocol):
    def after(self, delay_ms: float, callback: Callable[[], None]) -> None: ...


class LimitedHold(Protocol):
    options: Options | None

    @property
    def core(self) -> Timers: ...

    def lose(self, reason: Reason, text: str = "") -> None: ...

    def release_overdue(self) -> None:
        """Release this grant in the service, unless its holder has done so. The hold stays in the LOST state."""


class DurationLimit:
    """The time at which a grant ends, however often its lease is renewed."""

    __slots__ = ("_duration_ms", "_text", "until_ms")

    def __init__(self, now_ms: float, duration_ms: int, text: str = "") -> None:
        self._text = text
        self._duration_ms = duration_ms
        self.until_ms = now_ms + duration_ms

    @property
    def text(self) -> str:
        """The explanation of the loss."""
        return self._text or f"it was held for its max_duration of {self._duration_ms / 1000:.12g} s"

    def explain(self, reason: Reason, text: str, now_ms: float) -> str:
        """Return the explanation of a loss. A blocked holder may learn of an expiry before the limit's timer runs."""
        return self.text if reason == Reason.EXPIRED and now_ms >= self.until_ms else text

    def is_cause_of(self, text: str) -> bool:
        """Return whether ``max_duration`` has caused the loss that ``text`` explains."""
        return not self._text and text == self.text

    def end(self, hold: LimitedHold) -> None:
        """Report the loss of a held lock that has reached the limit, and schedule its release."""
        # The service applies the lock delay only to an expired lease, not to a release.
        delay_ms = CLEANUP_MS + (hold.options.lock_delay_ms if hold.options is not None else 0)
        hold.core.after(delay_ms, hold.release_overdue)
        hold.lose(Reason.EXPIRED, self.text)
