"""Bugs that show a split slot to a client that does not follow redirects, or that shut one out without consent."""

from __future__ import annotations

from typing import Any

from holdfast_common.protocol.levels import SPLIT_SLOTS_LEVEL
from holdfast_router.meta.shape import Shape
from holdfast_router.peers import Gathered, Peers
from holdfast_router.sdk.listener import ClientListener
from holdfast_router.sdk.old_clients import OldClients

from .mutant import Mutant, Promise, Selection, patch

_OLD_CLIENTS = Selection(("tests/router/test_old_clients.py",))
_GATHER, _BEGINS_SPLITTING = Peers.gather, Shape.begins_splitting


async def _finds_none(self: OldClients, pool: str) -> None:
    pass


async def _ignores_silent_routers(self: Peers, *arguments: Any, **options: Any) -> Gathered[Any]:
    return Gathered((await _GATHER(self, *arguments, **options)).responses)


async def _trusts_own_level(self: Shape, pool_name: str, groups: int) -> bool:
    return self._groups.cluster_level >= SPLIT_SLOTS_LEVEL and await _BEGINS_SPLITTING(self, pool_name, groups)


async def _always_splits(self: Shape, pool_name: str, groups: int) -> bool:
    return True


MUTANTS = (
    Mutant(
        "a connected old client gets a table with split slots", Promise.TOLD_OF_CHANGES,
        patch(ClientListener, "_is_shut_out", lambda self, caller: False), (_OLD_CLIENTS,), removes_guard=True,
    ),
    Mutant(
        "a change of groups shuts out old clients without consent", Promise.HEALTHY,
        patch(OldClients, "require_none", _finds_none), (_OLD_CLIENTS,), removes_guard=True,
    ),
    Mutant(
        "a router that does not respond is taken to have no old client", Promise.HEALTHY,
        patch(Peers, "gather", _ignores_silent_routers), (_OLD_CLIENTS,), removes_guard=True,
    ),
    Mutant(
        "a change that moves no slot shuts out old clients", Promise.HEALTHY,
        patch(Shape, "begins_splitting", _always_splits), (_OLD_CLIENTS,), removes_guard=True,
    ),
    Mutant(
        "a router that has not heard of the upgrade moves whole slots", Promise.ANSWERED,
        patch(Shape, "begins_splitting", _trusts_own_level), (_OLD_CLIENTS,), undoes_default=True,
    ),
)  # fmt: skip
