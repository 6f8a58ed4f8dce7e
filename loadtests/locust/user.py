"""The base class of the Locust users for all interfaces."""

from __future__ import annotations

import itertools
import secrets
from collections import defaultdict
from collections.abc import Callable
from typing import Any, ClassVar

from locust import constant_pacing
from locust.env import Environment

from loadtests.harness.clients.base import Outcome, RequestFailed

from .grant_checker import GrantChecker
from .operations import Operations


class GuaranteeViolated(Exception):
    """The service violated one of its guarantees."""


class TenantUser(Operations):
    """A mixin for a Locust user that belongs to one tenant.

    A scenario implements ``step``, which runs repeatedly and at most ``--rate`` times per second. ``prepare`` runs once
    before the first step.
    """

    environment: Environment
    label: ClassVar[str] = ""
    """A prefix for this user's operation names. Users with a label are excluded from the verdict."""
    tenant: ClassVar[int | None] = None
    """The index of this user's tenant, or None to assign tenants in rotation."""
    pace: ClassVar[float] = 1.0
    """The user's speed as a fraction of ``--rate``, or 0 for as fast as possible."""

    _numbers: ClassVar = itertools.count()
    _checkers: ClassVar[dict[str, GrantChecker]] = defaultdict(GrantChecker)

    @property
    def options(self) -> Any:
        """Locust's command-line options, plus the tenants' API keys."""
        return self.environment.parsed_options

    def connect(self) -> None:
        """Connect to the service. Raises :class:`RequestFailed`."""
        raise NotImplementedError

    def disconnect(self) -> None:
        raise NotImplementedError

    def prepare(self) -> None:
        """Prepare the scenario. The default does nothing."""

    def step(self) -> None:
        raise NotImplementedError

    def on_start(self) -> None:
        keys = self.options.api_keys
        number = next(TenantUser._numbers) if self.tenant is None else self.tenant
        self.api_key: str = keys[number % len(keys)]
        self.checker = TenantUser._checkers[self.api_key]
        self.own = f"load/{secrets.token_hex(6)}"
        """The prefix of the lock names that only this user uses."""
        self._until_done(self.connect)
        self._until_done(self.prepare)

    def on_stop(self) -> None:
        self.disconnect()

    def wait_time(self) -> float:
        own: Any = self  # After mixing, self is also a Locust User.
        wait_s: float = constant_pacing(1 / (self.pace * self.options.rate))(own) if self.pace else 0.0
        return wait_s

    def perform(self) -> None:
        try:
            self.step()
        except RequestFailed as error:
            self.pause(error)

    def _until_done(self, what: Callable[[], None]) -> None:
        while True:
            try:
                what()
            except RequestFailed as error:
                self.pause(error)
            else:
                return

    def count_one(self, kind: str, verb: str, took_ms: float, error: RequestFailed | None) -> None:
        """Report one operation to Locust. Rejections and busy locks get their own rows, and are not failures."""
        self.environment.events.request.fire(
            request_type=kind,
            response_time=took_ms,
            response_length=0,
            **self.row(verb, error),
        )

    def row(self, verb: str, error: RequestFailed | None) -> dict[str, Any]:
        """Return the arguments for Locust's request event that describe the outcome of an operation."""
        outcome = error.outcome if error else Outcome.DONE
        verb = f"{self.label} {verb}".strip()
        ordinary = outcome in (Outcome.DONE, Outcome.FAILED)
        return {
            "name": verb if ordinary else f"{verb} ({outcome})",
            "exception": error if outcome is Outcome.FAILED else None,
            "context": {"verb": verb, "outcome": str(outcome), "judged": not self.label},
        }

    def report_violation(self, fault: str) -> None:
        row = {**self.row("promise", None), "exception": GuaranteeViolated(fault)}
        row["context"]["outcome"] = str(Outcome.FAILED)
        self.environment.events.request.fire(request_type="CHECK", response_time=0.0, response_length=0, **row)
