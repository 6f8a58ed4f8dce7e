"""The API keys with which a client may connect."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from holdfast.core.tracebacks import hides_locals
from holdfast.errors import Forbidden

KEY_POLL_MS: Final = 500.0
"""The interval at which a key file is read by a client whose key is rejected, or whose agent holds its locks."""
OTHER_TENANT: Final = "the key file now contains a key of another tenant: restore the key, or restart the program"


class KeySource:
    """A client's API key. ``read`` returns the key that is now in its file, or an empty string if there is none."""

    def __init__(self, key: str, read: Callable[[], str] | None = None) -> None:
        self.key = key
        """The key that the service accepted last, or else the initial one. It is empty if the agent supplies it."""
        self._read = read
        self.has_file = read is not None
        self.tenant: int | None = None
        """The tenant of the first accepted key."""

    def candidates(self) -> list[str]:
        """Return the keys to try, in order. The previous key remains a candidate, in case the new one is wrong."""
        newest = self._read() if self._read is not None else ""
        return [newest, self.key] if newest and newest != self.key else [self.key]

    def is_replacement(self, key: str) -> bool:
        """Return whether ``key`` may differ from a key that the service has accepted."""
        return self.tenant is not None and (key != self.key or not key)

    @hides_locals
    def accept(self, key: str, tenant: int) -> None:
        """Record a key that the service has accepted. Raise :class:`Forbidden` if it would change the tenant.

        The same name is a different lock in another tenant, so it would not exclude the program's other processes.
        """
        if tenant != self.tenant and self.is_replacement(key):
            raise Forbidden(OTHER_TENANT)
        self.key, self.tenant = key, tenant
