"""The base class of all scenarios."""

from __future__ import annotations

import itertools
import secrets
from collections import defaultdict
from typing import Any, ClassVar

from locust import constant_pacing
from locust.exception import StopUser

from holdfast.locust import HoldfastUser, Outcome, RequestFailed
from holdfast.locust._target import address_of, grpc_url, without_credentials
from holdfast_cli.bench.grant_checker import GrantChecker

from .catalogue import VIOLATION
from .operations import CheckedOperations


class GuaranteeViolated(Exception):
    """The service violated one of its guarantees."""


class TenantUser(CheckedOperations, HoldfastUser):
    """A user that belongs to one of the test's tenants.

    A scenario implements ``step``, which runs repeatedly and at most ``--rate`` times per second. ``prepare`` runs once
    before the first step.
    """

    abstract = True
    label: ClassVar[str] = ""
    """A prefix for this user's operation names."""
    is_judged: ClassVar[bool] = True
    """Whether this user's operations count towards the verdict."""
    tenant: ClassVar[int | None] = None
    """The index of this user's tenant, or None to assign tenants in rotation."""
    pace: ClassVar[float] = 1.0
    """The user's speed as a fraction of ``--rate``, or 0 for as fast as possible."""

    _key: str | None = None
    _is_prepared = False
    _numbers: ClassVar = itertools.count()
    _checkers: ClassVar[dict[str, GrantChecker]] = defaultdict(GrantChecker)

    @property
    def options(self) -> Any:
        """Locust's command-line options, plus the tenants' API keys."""
        return self.environment.parsed_options

    def address(self) -> str:
        host = self.host or ""
        url = without_credentials({"sdk": self.options.url, "grpc": self.options.grpc}.get(self.through, ""))
        return address_of(self.through, grpc_url(url, host) if url and self.through == "grpc" else url, host)

    def api_key(self) -> str | None:
        return self._key or None

    def context(self) -> dict[str, Any]:
        return {"judged": self.is_judged}

    def prepare(self) -> None:
        """Prepare the scenario. The default does nothing."""

    def step(self) -> None:
        raise NotImplementedError

    def choose_tenant(self, count: int) -> int:
        """Return the index of this user's tenant, which is below ``count``."""
        return (next(TenantUser._numbers) if self.tenant is None else self.tenant) % count

    def _join_tenant(self) -> None:
        keys = self.options.api_keys
        if not keys:
            raise StopUser  # The tenants could not be created.
        self._key = keys[self.choose_tenant(len(keys))]
        self.checker = TenantUser._checkers[self._key]
        self.own = f"load/{secrets.token_hex(6)}"
        """The prefix of the lock names that only this user uses."""

    def wait_time(self) -> float:
        wait_s: float = constant_pacing(1 / (self.pace * self.options.rate))(self) if self.pace else 0.0
        return wait_s

    def perform(self) -> None:
        if self._key is None:
            self._join_tenant()
        if not self._is_prepared:
            self.prepare()
            self._is_prepared = True
        self.step()

    tasks = [perform]  # noqa: RUF012 - Locust declares it as a list

    def _report(self, verb: str, took_ms: float | None, error: RequestFailed | None) -> None:
        super()._report(f"{self.label} {verb}".strip(), took_ms, error)

    def report_violation(self, fault: str) -> None:
        verb = f"{self.label} {VIOLATION}".strip()
        self.environment.events.request.fire(
            request_type="CHECK",
            name=verb,
            response_time=0.0,
            response_length=0,
            exception=GuaranteeViolated(fault),
            context={**self.context(), "verb": verb, "outcome": str(Outcome.FAILED)},
        )
