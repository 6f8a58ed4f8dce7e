"""Executes the operator's requests that show and change the shape of the cluster."""

from __future__ import annotations

from collections.abc import Callable

from holdfast.protocol import changes
from holdfast.protocol.changes import Action, Changed
from holdfast.protocol.cluster import ClusterInfo, ClusterRequest, ShowCluster
from holdfast.protocol.errors import Conflict, InvalidArgument, Unavailable
from holdfast.protocol.layout import REPLICA_COUNTS
from holdfast.protocol.levels import HARDENED
from holdfast.protocol.messages import GroupRole
from holdfast.protocol.permissions import check_permission
from holdfast.protocol.tenants import KeyRole, Principal

from ..dispatch.groups import META_GROUP
from ..meta.client import MetadataClient
from ..meta.shape import Shape


class ClusterAdmin:
    """Passes changes to the meta group, which decides whether they are possible and writes the audit records."""

    def __init__(
        self, metadata: MetadataClient, shape: Callable[[], Shape], roles: Callable[[], list[GroupRole]]
    ) -> None:
        self._metadata = metadata
        self._shape = shape
        self._roles = roles

    async def execute(self, operator: Principal, request: ClusterRequest, address: str, number: bytes) -> ClusterInfo:
        """Execute a request that was made with one of the operator's keys. ``number`` is the request id, or empty."""
        if isinstance(request, ShowCluster):
            return await self._shape().show()
        check_permission(operator, KeyRole.ADMIN)
        if request.replicas is None:
            raise InvalidArgument("the request changes nothing: give the number of replicas")
        if request.replicas not in REPLICA_COUNTS:
            raise InvalidArgument(f"replicas must be 1, 3 or 5, got {request.replicas}")
        changed = await self._make(operator, changes.SetCluster(request.replicas), address, number)
        return await self._shape().after_change(changed.version)

    async def _make(self, operator: Principal, action: Action, address: str, number: bytes) -> Changed:
        # Nodes of earlier releases cannot decode these changes, so none may reach the log before the upgrade.
        level = next((role.level for role in self._roles() if role.group == META_GROUP), None)
        if level is None:
            raise Unavailable("the meta group has no leader: try again")
        if level < HARDENED:
            raise Conflict(f"the shape of a cluster can be changed from level {HARDENED} on: run 'holdfast upgrade'")
        return await self._metadata.make(operator, address, action, number=number)
