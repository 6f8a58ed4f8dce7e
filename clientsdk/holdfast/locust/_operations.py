"""The lock operations of a Locust user. They are the same on all interfaces."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import msgspec

from ._results import TTL_S, Grant, RequestFailed

RELEASE_ATTEMPTS: Final = 5


class Operations:
    """The operations that tasks call. This class is not an ABC, because Locust's users have their own metaclass."""

    through: str = "sdk"
    """The interface that the user connects to: ``"sdk"``, ``"http"`` or ``"grpc"``."""

    def _request(self, verb: str, **arguments: Any) -> Any:
        """Run one operation, and report its outcome. Raises :class:`RequestFailed`."""
        raise NotImplementedError

    @contextmanager
    def lock(
        self,
        name: str,
        *,
        wait: float = 0.0,
        ttl: float = TTL_S,
        shared: bool = False,
        permits: int = 1,
        capacity: int = 0,
    ) -> Iterator[Grant]:
        """Hold a lock during a ``with`` block.

        Args:
            name: The lock name.
            wait: As for :meth:`acquire`.
            ttl: As for :meth:`acquire`.
            shared: As for :meth:`acquire`.
            permits: As for :meth:`acquire`.
            capacity: As for :meth:`acquire`.

        Yields:
            The grant.

        Raises:
            RequestFailed: If the lock was not acquired or not released.
        """
        grant = self.acquire(name, wait=wait, ttl=ttl, shared=shared, permits=permits, capacity=capacity)
        try:
            yield grant
        finally:
            self.release(grant)

    def acquire(
        self,
        name: str,
        *,
        wait: float = 0.0,
        ttl: float = TTL_S,
        shared: bool = False,
        permits: int = 1,
        capacity: int = 0,
        session: str = "",
    ) -> Grant:
        """Acquire a lock, or permits of a semaphore.

        Args:
            name: The lock name.
            wait: The longest time to wait for other holders, in seconds. HTTP and gRPC allow at most 300.
            ttl: The duration of the lease in seconds. Only the SDK renews it by itself.
            shared: Whether to hold the lock together with other shared holders.
            permits: The number of permits to acquire. It requires ``capacity``.
            capacity: The total number of permits of a semaphore, or 0 for a lock.
            session: The result of :meth:`open_session`, to hold the lock under that session's lease.

        Returns:
            The grant, which must be passed to :meth:`release`.

        Raises:
            RequestFailed: If the lock was not acquired.
            ValueError: If ``permits`` or ``shared`` contradicts ``capacity``.
        """
        if (shared and capacity) or (permits != 1 and not capacity):
            raise ValueError("permits requires capacity, and shared must not be combined with capacity")
        mode = {"shared": shared, "permits": permits, "capacity": capacity}
        granted = self._request("acquire", name=name, wait_s=wait, ttl_s=ttl, session=session, **mode)
        return msgspec.convert(granted, Grant)

    def release(self, grant: Grant) -> None:
        """Release a lock. A rejected release is retried, or other users would wait until the lease expires.

        Args:
            grant: The result of :meth:`acquire`.

        Raises:
            RequestFailed: If the lock was not released, for example because it had been lost.
        """
        retries = 0 if self.through == "sdk" else RELEASE_ATTEMPTS - 1  # The SDK has already retried.
        for _ in range(retries):
            try:
                self._request_for_grant("release", grant)
                return
            except RequestFailed as error:
                if not error.refused:
                    raise
        self._request_for_grant("release", grant)

    def renew(self, grant: Grant) -> None:
        """Extend a lease by its TTL.

        Args:
            grant: The result of :meth:`acquire`.

        Raises:
            RequestFailed: If the lease was not extended.
        """
        self._request_for_grant("renew", grant, ttl_s=grant.ttl_s)

    def check(self, grant: Grant) -> bool:
        """Check a grant with the service.

        Args:
            grant: The result of :meth:`acquire`.

        Returns:
            Whether the lock is still held under the grant's token.

        Raises:
            RequestFailed: If the request was not carried out.
        """
        return bool(self._request_for_grant("check", grant))

    def get(self, name: str) -> int:
        """Read the state of a lock.

        Args:
            name: The lock name.

        Returns:
            The number of holders.

        Raises:
            RequestFailed: If the request was not carried out.
        """
        return int(self._request("get", name=name))

    def count(self, prefix: str) -> int:
        """List one page of locks.

        Args:
            prefix: The beginning of the lock names.

        Returns:
            The number of names in use, at most 100.

        Raises:
            RequestFailed: If the request was not carried out.
        """
        return int(self._request("list", prefix=prefix))

    def open_session(self) -> str:
        """Open a session with a TTL of 30 seconds.

        Returns:
            The value for the ``session`` argument of :meth:`acquire` and :meth:`end_session`.

        Raises:
            RequestFailed: If the session was not opened.
        """
        return str(self._request("open session"))

    def end_session(self, session: str) -> None:
        """End a session, which releases all its locks.

        Args:
            session: The result of :meth:`open_session`.

        Raises:
            RequestFailed: If the session was not ended.
        """
        self._request("end session", session=session)

    def _request_for_grant(self, verb: str, grant: Grant, **arguments: float) -> Any:
        return self._request(verb, name=grant.name, token=grant.token, lock_id=grant.lock_id, **arguments)
