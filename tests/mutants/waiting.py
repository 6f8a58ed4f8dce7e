"""Bugs that leave a lock unused despite a waiter, because a grant or loss event is not delivered."""

from __future__ import annotations

from holdfast.core.lease import GroupClient
from holdfast_router.dispatch.groups import Groups
from holdfast_router.sdk.connection import ClientConnection
from holdfast_router.sdk.routes import Routes
from holdfast_shard.node.listener import InboundConnection, Listener
from holdfast_shard.node.serving.service import Sender

from .mutant import Mutant, Promise, Selection, patch

_WAITERS = Selection(("tests/simulation/test_waiters.py",))


def _asks_for_tickets_alone(self: GroupClient) -> None:
    for hold in self.tickets.values():
        hold.query_ticket()


def _misses_nothing(self: Routes, caller: ClientConnection, group: int) -> None:
    """Forget the events that a client did not receive."""


def _knows_one_way(self: Listener, group: int, caller: InboundConnection, senders: list[Sender]) -> None:
    _LEARN(self, group, caller, senders)
    self._previous_routes[group].clear()


_LEARN = Listener._update_routes

MUTANTS = (
    Mutant(
        "holders are not looked after when events were lost", Promise.ANSWERED,
        patch(GroupClient, "query_tickets", _asks_for_tickets_alone), (_WAITERS,),
    ),
    Mutant(
        "a node that had no room for events is not heeded", Promise.ANSWERED,
        patch(Groups, "groups_with_lost_events", lambda self, node, roles: []), (_WAITERS,),
    ),
    Mutant(
        "a client that reads again is not told that it missed events", Promise.ANSWERED,
        patch(Routes, "_record_missed", _misses_nothing), (_WAITERS,),
    ),
    Mutant(
        "events follow a late copy to the router that a client has left", Promise.ANSWERED,
        patch(Listener, "_update_routes", _knows_one_way), (_WAITERS,),
    ),
)  # fmt: skip
