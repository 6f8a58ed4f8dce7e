"""Limits the wrong API keys that each user of the machine may send."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from holdfast.errors import Throttled
from holdfast.servers.connections import FailedLogins

from .callers import PeerCredentials

WRONG_KEYS_BURST: Final = 5
WRONG_KEYS_EVERY_S: Final = 20.0
"""A user may send ``WRONG_KEYS_BURST`` wrong API keys in a row, and then one every ``WRONG_KEYS_EVERY_S``. The limit is
per user because routers count the failed logins of the whole machine together."""


class LoginLimit:
    """The limit does not apply to the last ``keys_max`` keys that the service has accepted.

    Otherwise the clients of a revoked key would use it up, and could not log in with the key's replacement.
    """

    def __init__(self, clock: Callable[[], float], keys_max: int) -> None:
        self._failures = FailedLogins(clock, WRONG_KEYS_BURST, WRONG_KEYS_EVERY_S)
        self._keys_max = keys_max
        self._accepted: dict[str, None] = {}

    def admit(self, caller: PeerCredentials, key: str) -> None:
        """Raise :class:`Throttled` if the key may be wrong, and the user has sent too many wrong ones."""
        if key not in self._accepted and (wait_s := self._failures.wait_s(f"uid {caller.uid}")):
            text = "this user has sent too many wrong API keys"
            raise Throttled(text, int(wait_s * 1000) + 1, "failed_logins", WRONG_KEYS_BURST)

    def succeeded(self, key: str) -> None:
        self._accepted.pop(key, None)
        self._accepted[key] = None
        if len(self._accepted) > self._keys_max:
            del self._accepted[next(iter(self._accepted))]

    def failed(self, caller: PeerCredentials, key: str) -> None:
        if key not in self._accepted:
            self._failures.record_failure(f"uid {caller.uid}")
