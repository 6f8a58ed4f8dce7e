"""Keeps a node from raising its cluster to ``SERVING_LEVEL`` by accident, because that cannot be undone."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import closing, suppress

from holdfast_common.protocol.levels import SERVING_LEVEL
from holdfast_common.protocol.limits import LINK_DIAL_S_MAX
from holdfast_common.protocol.messages import Msg, decode_roles
from holdfast_common.protocol.security.tls import Certificates
from holdfast_common.servers.brief_connection import CONNECTION_ERRORS, connect_to_node
from holdfast_common.servers.formation import FormationError
from holdfast_shard.formation import Formation, load_directory
from holdfast_shard.raft.disk import Disk

from .members import read_members

log = logging.getLogger("holdfast.node")


async def refuse_old_level(disk: Disk, seeds: Sequence[str], tls: Certificates | None) -> None:
    """Raise :class:`FormationError` if running on this directory would raise the cluster's level. Write nothing.

    A node that was down while the others rose may run, because it only follows them.
    """
    formation, _ = load_directory(disk)
    if formation.requires >= SERVING_LEVEL:
        return
    addresses = {*seeds, *(record.address for record in formation.nodes)}
    with suppress(ValueError):  # The node reports an unusable file when it runs.
        members = read_members(disk, formation.cluster)
        addresses |= {*members.logged.values(), *(report.address for report in members.reported.values())}
    if not any(await asyncio.gather(*(_has_risen(formation, address, tls) for address in addresses))):
        raise FormationError(
            f"{disk.place} is at level {formation.requires}, but this release serves only at level {SERVING_LEVEL}. "
            "Raising the level cannot be undone, so the data is unchanged. To raise it without a stop, run "
            "'holdfast upgrade' while all servers run the previous release. Or stop all routers and nodes, "
            "copy every data directory, install this release everywhere, and start each node once with --raise-level, "
            "or with raise-level = true in its settings (docs/operations/upgrading.md#from-a-level-below-10)"
        )
    log.info("the other nodes have raised the level, and this node follows", extra={"cluster_level": SERVING_LEVEL})


async def _has_risen(formation: Formation, address: str, tls: Certificates | None) -> bool:
    """Return whether a node at this address has applied an entry that raises a group to ``SERVING_LEVEL``."""
    with suppress(*CONNECTION_ERRORS):
        async with asyncio.timeout(LINK_DIAL_S_MAX):
            with closing(await connect_to_node(formation, address, tls)) as node:
                return any(role.level >= SERVING_LEVEL for role in decode_roles(await node.receive(Msg.ROLES)))
    return False
