"""Create and delete the temporary tenants of a load test through the HTTP admin API."""

from __future__ import annotations

import json
import secrets
import urllib.request
from dataclasses import dataclass
from typing import Any

TIMEOUT_S = 15.0


@dataclass(frozen=True, slots=True)
class CreatedTenant:
    tenant: str
    api_key: str


class Administration:
    """A client for the admin API at the HTTP address ``host``. Its methods raise ``urllib.error.HTTPError``."""

    def __init__(self, host: str, operator_key: str) -> None:
        self._url = f"{host.rstrip('/')}/v1/admin"
        self._key = operator_key

    def make(self, count: int, plan: str, rate: int) -> list[CreatedTenant]:
        """Create tenants. ``rate`` sets both the rate limit and the burst of each, and 0 keeps those of the plan."""
        run = secrets.token_hex(4)
        quotas = {"rate": rate, "burst": rate} if rate else {}
        made = []
        for number in range(1, count + 1):
            tenant = f"load-{run}-{number}"
            result = self._post({"type": "tenant.create", "id": tenant, "plan": plan, "quotas": quotas})
            made.append(CreatedTenant(tenant, result["api_key"]))
        return made

    def remove(self, made: list[CreatedTenant]) -> None:
        for one in made:
            self._post({"type": "tenant.suspend", "tenant": one.tenant})
            self._post({"type": "tenant.delete", "tenant": one.tenant})

    def _post(self, request: dict[str, Any]) -> dict[str, Any]:
        head = {"Authorization": f"Bearer {self._key}", "Content-Type": "application/json"}
        message = urllib.request.Request(self._url, json.dumps(request).encode(), head)
        with urllib.request.urlopen(message, timeout=TIMEOUT_S) as response:
            result: dict[str, Any] = json.load(response)["result"]
            return result
