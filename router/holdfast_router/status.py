"""The status of the cluster: what each node says of itself, and the router."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

from holdfast.protocol.frames import encode
from holdfast.protocol.messages import Msg
from holdfast.protocol.tenants import OPERATOR

from .dispatch.nodes import NodeConnections
from .sdk.connection import ClientConnection

Amounts = tuple[int, int, int]
"""Locks held, acquires that wait, sessions."""

STATUS_TIMEOUT_S = 1.0
STATUS_KEPT_S = 0.1
"""Nodes are not asked more often than this."""


class ClusterStatus:
    """``router`` returns the status of the router."""

    def __init__(self, node_connections: NodeConnections, router: Callable[[], dict[str, object]]) -> None:
        self._node_connections = node_connections
        self._router = router
        self._loop = asyncio.get_running_loop()
        self._askers: list[tuple[ClientConnection, int]] = []
        self._whole: dict[str, Any] = {}
        self._bodies = (b"", b"")
        """For the operator, and for tenants."""
        self._at = 0.0
        self._gathering: asyncio.Task[None] | None = None

    def on_asked(self, caller: ClientConnection, request: int) -> None:
        caller.asked()
        self._askers.append((caller, request))
        if self._is_fresh:
            self._tell()
        else:
            self._gathered()

    async def whole(self) -> dict[str, Any]:
        """As the operator sees it."""
        if not self._is_fresh:
            await asyncio.shield(self._gathered())
        return self._whole

    async def usage(self, tenants: Sequence[int], groups: Collection[int]) -> dict[int, Amounts]:
        """What these tenants hold, await and have of sessions, in all of ``groups``; nothing when one of those does not
        answer. Replicas know it equally well, so no leader is needed."""
        nodes = self._node_connections.addresses
        asked = (self._node_connections.status(node, STATUS_TIMEOUT_S, tenants) for node in nodes)
        newest: dict[int, dict[str, Any]] = {}
        for status in await asyncio.gather(*asked):
            for group in status["groups"] if status is not None else ():
                # Nodes of earlier releases do not say it.
                if "usage" in group and group["applied"] >= newest.get(group["group"], group)["applied"]:
                    newest[group["group"]] = group
        if not newest.keys() >= set(groups):
            return {}
        parts = [newest[group]["usage"] for group in groups]
        return {tenant: _sum([part[tenant] for part in parts]) for tenant in tenants}

    async def handovers(self, tenants: Sequence[int]) -> dict[int, list[list[int]]]:
        """By tenant, the buckets that each replica has counted as a leader. Nodes that do not answer are left out."""
        nodes = self._node_connections.addresses
        asked = (self._node_connections.status(node, STATUS_TIMEOUT_S, tenants) for node in nodes)
        found: dict[int, list[list[int]]] = {tenant: [] for tenant in tenants}
        for status in await asyncio.gather(*asked):
            for group in status["groups"] if status is not None else ():
                for tenant, buckets in group.get("handovers", {}).items():
                    found[tenant].append(buckets)
        return found

    @property
    def _is_fresh(self) -> bool:
        return self._loop.time() - self._at < STATUS_KEPT_S

    def _gathered(self) -> asyncio.Task[None]:
        """One for all who ask meanwhile."""
        if self._gathering is None or self._gathering.done():
            self._gathering = asyncio.create_task(self._gather(), name="status")
        return self._gathering

    def _tell(self) -> None:
        askers, self._askers = self._askers, []
        for caller, request in askers:
            caller.answered()
            rules = caller.principal is not None and caller.principal.tenant == OPERATOR
            caller.connection.send(Msg.STATUS, 0, request, self._bodies[0 if rules else 1])

    async def _gather(self) -> None:
        addresses = dict(self._node_connections.addresses)
        found = await asyncio.gather(*(self._node_connections.status(node, STATUS_TIMEOUT_S) for node in addresses))
        nodes = [
            status if status is not None else {"node": node, "address": address, "up": False, "groups": []}
            for (node, address), status in zip(addresses.items(), found, strict=True)
        ]
        whole = self._whole = {"whole": True, "router": self._router(), "nodes": nodes}
        self._bodies = encode(whole), encode(for_tenants(whole))
        self._at = self._loop.time()
        self._tell()

    def close(self) -> None:
        if self._gathering is not None:
            self._gathering.cancel()


def _sum(amounts: list[Amounts]) -> Amounts:
    held, waiters, sessions = (sum(column) for column in zip(*amounts, strict=True))
    return held, waiters, sessions


_OF_NODE: Final = ("node", "up")
_OF_GROUP: Final = ("group", "role", "leader", "term", "ready")


def for_tenants(status: dict[str, Any]) -> dict[str, Any]:
    """The part of a whole status that every tenant may see: whether it is served.

    How much is held, how fast logs grow, how many others are connected, and where servers are, would tell one tenant
    about the others."""
    return {
        "whole": False,
        "router": {"address": status["router"]["address"]},
        "nodes": [
            {**_part(node, _OF_NODE), "groups": [_part(group, _OF_GROUP) for group in node.get("groups", ())]}
            for node in status["nodes"]
        ],
    }


def _part(whole: dict[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    return {name: whole[name] for name in names if name in whole}
