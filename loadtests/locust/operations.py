"""The lock operations of a Locust user, independent of the interface."""

from __future__ import annotations

import random
import time
from typing import Any, Final

import msgspec

from loadtests.harness.clients.base import Grant, Outcome, RequestFailed

from .grant_checker import GrantChecker

RELEASE_ATTEMPTS: Final = 5
REST_AFTER_FAILURE_S: Final = 0.1
JITTER: Final = 0.25


class Operations:
    """The lock operations that scenarios call. Each call is counted, and raises :class:`RequestFailed` if it fails.

    This class is not an ABC, because it is mixed into Locust's users, which have their own metaclass.
    """

    checker: GrantChecker
    """The grant checker of this user's tenant. The same name in two tenants is two different locks."""

    def request(self, verb: str, **arguments: Any) -> Any:
        """Run one operation, and count its outcome. Raises :class:`RequestFailed`."""
        raise NotImplementedError

    def report_violation(self, fault: str) -> None:
        """Count a violation of the service's guarantees as a failure."""
        raise NotImplementedError

    def acquire(
        self, name: str, *, wait_s: float = 0.0, permits: int = 0, capacity: int = 0, session: str = ""
    ) -> Grant:
        """Acquire ``permits`` of a semaphore with ``capacity``, or an exclusive lock if ``capacity`` is 0."""
        wanted = {"name": name, "wait_s": wait_s, "permits": permits, "capacity": capacity, "session": session}
        grant = msgspec.convert(self.request("acquire", **wanted), Grant)
        if fault := self.checker.granted(grant.name, grant.token, grant.until_s, permits or 1, capacity or 1):
            self.report_violation(fault)
        return grant

    def release(self, grant: Grant) -> None:
        """Release a grant. Retry if the service rejects that, or other users would wait until the lease expires."""
        self.checker.release(grant.name, grant.token)
        for _ in range(RELEASE_ATTEMPTS - 1):
            try:
                self._of("release", grant)
                return
            except RequestFailed as error:
                if not error.refused:
                    raise
                self.pause(error)
        self._of("release", grant)

    def renew(self, grant: Grant) -> None:
        self._of("renew", grant)

    def check(self, grant: Grant) -> bool:
        return bool(self._of("check", grant))

    def get(self, name: str) -> int:
        """Return the number of holders of a lock."""
        return int(self.request("get", name=name))

    def count(self, prefix: str) -> int:
        """Return the number of names in use under ``prefix``, counting at most 100."""
        return int(self.request("list", prefix=prefix))

    def open_session(self) -> str:
        return str(self.request("open session"))

    def end_session(self, session: str, grants: list[Grant]) -> None:
        """End a session, which releases ``grants``."""
        for grant in grants:
            self.checker.release(grant.name, grant.token)
        self.request("end session", session=session)

    def pause(self, error: RequestFailed) -> None:
        """Back off after an error: for Retry-After if the request was rejected, plus random jitter."""
        wait_s = error.retry_after_ms / 1000 if error.refused else REST_AFTER_FAILURE_S
        if error.outcome is not Outcome.BUSY:
            time.sleep(wait_s * (1 + random.random() * JITTER))

    def _of(self, verb: str, grant: Grant) -> Any:
        return self.request(verb, name=grant.name, token=grant.token, lock_id=grant.lock_id)
