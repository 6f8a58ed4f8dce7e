"""The lock operations of ``holdfast.locust``, extended by a check of the service's guarantees."""

from __future__ import annotations

from typing import Any

from holdfast.locust import Grant
from holdfast.locust._operations import Operations
from holdfast_cli.bench.grant_checker import GrantChecker


class CheckedOperations(Operations):
    """Operations that check every grant and every "not held" with a :class:`GrantChecker`."""

    checker: GrantChecker
    """The grant checker of this user's tenant. The same name in two tenants is two different locks."""

    def report_violation(self, fault: str) -> None:
        """Count a violation of the service's guarantees as a failure."""
        raise NotImplementedError

    def acquire(self, name: str, **options: Any) -> Grant:
        grant = super().acquire(name, **options)
        permits, capacity = options.get("permits", 1), options.get("capacity") or 1
        if fault := self.checker.granted(grant.name, grant.token, grant.until_s, permits, capacity):
            self.report_violation(fault)
        return grant

    def release(self, grant: Grant) -> None:
        self.checker.release(grant.name, grant.token)
        super().release(grant)

    def get(self, name: str) -> int:
        before = self.checker.holders(name)
        count = super().get(name)
        if not count and (throughout := before & self.checker.holders(name)):
            self.report_violation(f'stale "not held": {name!r} was held with token {min(throughout)} during the read')
        return count

    def end_session_of(self, session: str, grants: list[Grant]) -> None:
        """End a session, which releases ``grants``."""
        for grant in grants:
            self.checker.release(grant.name, grant.token)
        self.end_session(session)
