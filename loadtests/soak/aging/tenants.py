"""The tenants of an aging soak, which are replaced or get new keys while their connections are open."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from holdfast.admin import Admin
from holdfast.errors import NotFound
from holdfast_common.protocol.limits import AUDIT_TAIL_MAX

TENANTS: Final = 200
AGENT_TENANTS: Final = 50
"""The number of tenants that also use the agent."""
BREAKS_AT_ONCE: Final = 8
RECORDS_PER_BREAK: Final = 2
STRIDE: Final = 53
"""The distance between tenants that change in succession. It reaches all, and spreads out those of the agent."""


@dataclass
class Login:
    tenant: str
    key: str
    is_revoked: bool = False


class Tenants:
    def __init__(self, admin: Admin) -> None:
        self.logins: list[Login] = []
        self._admin = admin
        self._numbers = itertools.count()
        self._positions = itertools.count(step=STRIDE)

    async def create_all(self) -> None:
        while len(self.logins) < TENANTS:
            self.logins += await asyncio.gather(*(self._create() for _ in range(5)))

    async def fill_audit(self) -> None:
        """Fill the operator's audit records, which the broken locks of the rounds would do only in the second half."""

        async def break_free_lock() -> None:
            with suppress(NotFound):
                await self._admin.break_lock("free", self.logins[0].tenant, now=True)

        for _ in range(AUDIT_TAIL_MAX // RECORDS_PER_BREAK // BREAKS_AT_ONCE):
            await asyncio.gather(*(break_free_lock() for _ in range(BREAKS_AT_ONCE)))

    async def replace_tenant(self) -> None:
        old = self._swap(next(self._positions) % TENANTS, await self._create())
        await self._admin.suspend_tenant(old.tenant)
        await self._admin.delete_tenant(old.tenant)

    async def replace_key(self) -> None:
        position = next(self._positions) % TENANTS
        tenant = self.logins[position].tenant
        old = self._swap(position, Login(tenant, (await self._admin.create_key(tenant, role="admin")).api_key))
        await self._admin.revoke_key(old.key.split("_")[1])

    async def _create(self) -> Login:
        tenant = f"soak-{next(self._numbers)}"
        return Login(tenant, (await self._admin.create_tenant(tenant)).api_key)

    def _swap(self, position: int, new: Login) -> Login:
        old, self.logins[position] = self.logins[position], new
        old.is_revoked = True
        return old
