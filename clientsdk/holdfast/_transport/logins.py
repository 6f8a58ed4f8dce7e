"""Decides which API key a connection attempt sends, and when a rejected key is tried again. Times are in seconds."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from holdfast.core.key_source import KeySource
from holdfast.core.tracebacks import hides_locals
from holdfast.errors import Forbidden, HoldfastError, Throttled, Unauthenticated, VersionMismatch

RETRY_NEW_KEY_S: Final = 0.5
"""The first pause for a rejected key that replaces another. A router may not have received the key yet."""
RETRY_SUSPENDED_S: Final = 1.0
"""The shortest interval at which calls make the client check whether its tenant has been resumed."""


def is_key_error(error: HoldfastError) -> bool:
    """Return whether a handshake failed in a way that another router would repeat for the same key."""
    if isinstance(error, Throttled):
        return error.quota == "failed_logins"
    return isinstance(error, Unauthenticated | Forbidden | VersionMismatch)


@dataclass(frozen=True, slots=True)
class Rejection:
    error: HoldfastError
    at_s: float
    pause_s: float


class Logins:
    """The rejections of one transport's keys. A key is tried again after at most ``pause_s_max``."""

    def __init__(self, keys: KeySource, pause_s_max: float) -> None:
        self.keys = keys
        self._pause_s_max = pause_s_max
        self._rejections: dict[str, Rejection] = {}

    def next_key(self, now_s: float) -> str | None:
        """Read the key file, and return the key to send, or None if all candidates were rejected recently."""
        candidates = self.keys.candidates()
        known = self._rejections = {key: self._rejections[key] for key in candidates if key in self._rejections}
        return next(
            (key for key in candidates if key not in known or known[key].at_s + known[key].pause_s <= now_s), None
        )

    @hides_locals
    def on_accepted(self, key: str, tenant: int) -> None:
        """Record a WELCOME. Raise :class:`Forbidden` if the key belongs to another tenant than the earlier ones."""
        self.keys.accept(key, tenant)
        self._rejections.pop(key, None)

    def on_rejected(self, key: str, error: HoldfastError, now_s: float) -> None:
        previous, pause_s = self._rejections.get(key), self._pause_s_max
        if isinstance(error, Throttled):
            pause_s, error = error.retry_after_ms / 1000, previous.error if previous else error
        elif self.keys.is_replacement(key):
            pause_s = 2 * previous.pause_s if previous else RETRY_NEW_KEY_S
        self._rejections[key] = Rejection(error, now_s, min(pause_s, self._pause_s_max))

    def retry_if_suspended(self, now_s: float) -> None:
        """End the pause after a suspension early, because a caller is waiting."""
        last = self._rejections.get(self.keys.key)
        if last is not None and isinstance(last.error, Forbidden) and now_s >= last.at_s + RETRY_SUSPENDED_S:
            del self._rejections[self.keys.key]

    # These members apply after :meth:`next_key` has returned None.

    @property
    def error(self) -> HoldfastError:
        """The reason why the preferred key was rejected."""
        return next(iter(self._rejections.values())).error

    @property
    def retry_s(self) -> float:
        return min(each.at_s + each.pause_s for each in self._rejections.values())

    @property
    def expects_new_key(self) -> bool:
        """Whether a new key may yet appear in a key file, and would help."""
        is_suspended = all(isinstance(each.error, Forbidden) for each in self._rejections.values())
        return (self.keys.has_file or not self.keys.key) and not is_suspended
