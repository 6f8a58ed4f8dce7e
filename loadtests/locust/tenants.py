"""Create and delete the temporary tenants of a load test through the HTTP admin API."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.errors import InvalidArgument
from holdfast.locust import RequestFailed
from holdfast.locust._connection import host_connection
from holdfast.locust._messages import OPEN
from holdfast.locust._target import address_of

CALLER: Final = -1
"""The number of the administration's client in the host process. The users' numbers are positive."""


@dataclass(frozen=True, slots=True)
class CreatedTenant:
    tenant: str
    api_key: str = field(repr=False)


class Administration:
    """A client for the admin API, with the same TLS settings as the users. Its methods raise :class:`RequestFailed`."""

    def __init__(self, operator_key: str) -> None:
        self._key = operator_key
        self._is_open = False
        self.made: list[CreatedTenant] = []

    def make(self, host: str, count: int, plan: str, rate: int, pools: Sequence[str]) -> None:
        """Create tenants until there are ``count``, in each of ``pools`` in turn if there are any.

        ``rate`` sets both the rate limit and the burst of each, and 0 keeps those of the plan.
        """
        self._connect(host)
        run = secrets.token_hex(4)
        quotas = {"rate": rate, "burst": rate} if rate else {}
        for number in range(len(self.made) + 1, count + 1):
            tenant = f"load-{run}-{number}"
            pool = {"pool": pools[number % len(pools)]} if pools else {}
            result = self._post({"type": "tenant.create", "id": tenant, "plan": plan, "quotas": quotas, **pool})
            self.made.append(CreatedTenant(tenant, result["api_key"]))

    def limit(self, index: int, rate: int) -> None:
        """Set the rate limit and the burst of one of the tenants."""
        self._post({"type": "tenant.set", "tenant": self.made[index].tenant, "quotas": {"rate": rate, "burst": rate}})

    def remove(self) -> None:
        """Delete the tenants that were created."""
        while self.made:
            self._post({"type": "tenant.suspend", "tenant": self.made[-1].tenant})
            self._post({"type": "tenant.delete", "tenant": self.made.pop().tenant})

    def _connect(self, host: str) -> None:
        if not self._key:
            raise RequestFailed("invalid-argument", "--tenants requires HOLDFAST_OPERATOR_KEY")
        if not self._is_open:
            try:
                _call(OPEN, through="http", address=address_of("http", host), api_key=self._key)
            except InvalidArgument as error:
                raise RequestFailed("invalid-argument", str(error)) from None
            self._is_open = True

    def _post(self, request: dict[str, Any]) -> Any:
        return _call("post", path="/v1/admin", fields=request)["result"]


def _call(verb: str, **arguments: Any) -> Any:
    result = host_connection().request(CALLER, verb, arguments)
    if result.code:
        raise RequestFailed(result.code, result.text)
    return result.value
