"""Bugs in how a router keeps pools apart."""

from __future__ import annotations

from holdfast_router.admission._pool_slots import PoolSlots
from holdfast_router.console.service import Console
from holdfast_router.dispatch._isolation import Isolation
from holdfast_router.dispatch.nodes import NodeConnections
from holdfast_router.meta.directory import Directory
from holdfast_router.sdk.listener import ClientListener
from holdfast_router.sdk.requests import Requests

from .mutant import Mutant, Promise, Selection, patch

_ANNOUNCEMENTS = Selection(("tests/router/sdk/test_pool_announcements.py",))
_POOL_TESTS = "tests/system/isolation/test_pools.py"
_POOLS = Selection((_POOL_TESTS,), children=True)
_HANDSHAKE = Selection((f"{_POOL_TESTS}::test_client_learns_only_table_and_leaders_of_its_pool",), children=True)
_OUTAGE = Selection(("tests/system/isolation/test_pool_outage.py",), children=True)

_BROADCAST, _ROUTING_MESSAGES = ClientListener._broadcast, ClientListener._routing_messages


def _broadcasts_to_all_pools(self: ClientListener, kind: int, body_by_pool: dict[int, bytes]) -> None:
    for body in body_by_pool.values():
        _BROADCAST(self, kind, dict.fromkeys(range(len(self._directory.pools)), body))


MUTANTS = (
    Mutant(
        "router pools: a client learns of other pools' groups", Promise.APART,
        patch(ClientListener, "_is_visible", lambda *_: True), (_ANNOUNCEMENTS,),
    ),
    Mutant(
        "router pools: a new table goes to every pool", Promise.APART,
        patch(ClientListener, "_broadcast", _broadcasts_to_all_pools), (_ANNOUNCEMENTS,),
    ),
    Mutant(
        "router pools: a new client gets the default table", Promise.APART,
        patch(ClientListener, "_routing_messages", lambda self, _: _ROUTING_MESSAGES(self, 0)), (_HANDSHAKE,),
    ),
    Mutant(
        "router pools: requests reach other pools' groups", Promise.APART,
        patch(Requests, "_dispatch_of", lambda self, _, group: self._groups.of_locks.get(group)), (_POOLS,),
    ),
    Mutant(
        "router pools: administration asks every group", Promise.APART,
        patch(Directory, "groups_of", lambda self, _: sorted(self.group_pools)), (_OUTAGE,),
    ),
    Mutant(
        "router pools: usage and metrics ask every node", Promise.APART,
        patch(NodeConnections, "hosts_of", lambda self, _: list(self.addresses)), (_OUTAGE,),
    ),
    Mutant(
        "router pools: the console asks every group", Promise.APART,
        patch(Console, "_usage", lambda self, tenants: self._status.usage(tenants, self._directory.group_pools)),
        (_OUTAGE,),
    ),
    Mutant(
        "router pools: one pool takes all call slots", Promise.IN_TURN,
        patch(PoolSlots, "room", lambda self, _, limit: limit - self._total),
        (Selection(("tests/router/operations/test_call_limit.py",)),),
    ),
    Mutant(
        "router pools: a hung leader takes routers out of service", Promise.APART,
        patch(Isolation, "_responding_groups", Isolation._reached_groups),
        (Selection(("tests/router/dispatch/test_hung_leader.py",)),),
    ),
)  # fmt: skip
