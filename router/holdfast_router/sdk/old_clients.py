"""Finds the connected clients that a pool's first split would shut out (``SlotTable.splits``)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

from holdfast_common.protocol.errors import Conflict
from holdfast_common.protocol.relay import RouterState

from ..meta.directory import Directory
from ..peers import Peers, Query
from .connection import ClientConnection

NAMED_MAX: Final = 20
"""The number of API keys or routers that an error names."""
_OVERRIDE: Final = "pass --refuse-old-clients (refuse_old_clients in the API)"
_OLD_KEYS: Final = Query("old clients", str, list[str])
"""The query for the API keys of a pool's old clients. Its request is the pool's name."""


class OldClients:
    """Asks all routers for their old clients, and responds to the queries of the others."""

    def __init__(self, directory: Directory, peers: Peers, callers: Callable[[], Iterable[ClientConnection]]) -> None:
        self._directory = directory
        self._peers = peers
        self._callers = callers
        peers.serve(_OLD_KEYS, self._own_keys)

    async def require_none(self, pool: str) -> None:
        """Raise :class:`Conflict` unless every running router reports that the pool has no old client."""
        gathered = await self._peers.gather(_OLD_KEYS, pool, retry=True)
        if keys := {key for each in gathered.responses.values() for key in each}:
            raise Conflict(
                f"this change would shut out the older SDKs or agents that are connected with these API keys: "
                f"{_name_some(keys)}. Upgrade them, or {_OVERRIDE} to disconnect them, which loses their locks"
            )
        # A router that has lost its connections to the nodes serves no client, and may never return.
        if routers := {self._peers.name_of(each) for each in gathered.missing if each.state is RouterState.UP}:
            raise Conflict(
                f"this change would shut out older SDKs and agents, and these routers do not report whether they have "
                f"any: {_name_some(routers)}. The others have none. Repeat it when all respond, or {_OVERRIDE}"
            )

    def _own_keys(self, pool: str) -> list[str]:
        """Describe the first keys in order. One more than an error names shows that there are further ones."""
        pools, tenants = self._directory.pools, self._directory.tenants
        principals = {
            (caller.principal.tenant, caller.principal.key)
            for caller in self._callers()
            if caller.principal is not None
            and caller.is_old
            and not caller.only_reads_status
            and pools[caller.pool].name == pool
        }
        keys = (f"{key} of tenant {tenants[tenant].id}" for tenant, key in principals if tenant in tenants)
        return sorted(keys)[: NAMED_MAX + 1]


def _name_some(items: Collection[str]) -> str:
    return ", ".join(sorted(items)[:NAMED_MAX]) + (" and others" if len(items) > NAMED_MAX else "")
