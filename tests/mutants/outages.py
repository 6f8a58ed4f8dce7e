"""Bugs that let a fault spread: a change of leader that delays deadlines, and a dead group that hurts the others."""

from __future__ import annotations

from typing import Any

import msgspec

from holdfast_common.protocol import operations
from holdfast_common.protocol.frames import Kind
from holdfast_router.admission.limiter import NO_GROUP, RateLimiter
from holdfast_router.operations.sessions import service as sessions
from holdfast_router.sdk.listener import ClientListener
from holdfast_shard.machine import LockMachine
from holdfast_shard.node.serving.service import GroupService

from .mutant import Mutant, Promise, Selection, patch, patches

_TICKS = Selection(("tests/shard/node/serving/test_ticks.py",))


def _scenario(test: str) -> Selection:
    return Selection((f"tests/simulation/test_scenarios.py::{test}",))


async def _always_allows_partial(self: sessions.SessionOperations, caller: Any, asked: Any) -> Any:
    return await _KEEP(self, caller, msgspec.structs.replace(asked, allow_partial=True))


_KEEP = sessions.SessionOperations.keep_alive
_ASK, _COUNT, _ENDED = RateLimiter.ask, RateLimiter._count, RateLimiter.ended
_ONE_LANE = patches(
    patch(RateLimiter, "ask", lambda self, tenant, count, lane=0, **more: _ASK(self, tenant, count, **more)),
    patch(RateLimiter, "_count", lambda self, tenant, how, n, _, *more: _COUNT(self, tenant, how, n, NO_GROUP, *more)),
    patch(RateLimiter, "ended", lambda self, tenant, count, took_s, lane=0: _ENDED(self, tenant, count, took_s)),
)
_META_DOWN = _scenario("test_holders_move_to_restarted_routers_while_the_meta_group_is_down")
_GROUP_DOWN = _scenario("test_dead_group_hurts_neither_callers_nor_sessions_of_a_healthy_group")

MUTANTS = (
    Mutant(
        "outages: a keepalive needs every group", Promise.APART,
        patch(sessions, "_needed_groups", lambda kept, survey, seen: list(kept.unreachable)), (_GROUP_DOWN,),
    ),
    Mutant(
        "outages: a partial keepalive passes for a whole one", Promise.ONE_HOLDER,
        patch(sessions.SessionOperations, "keep_alive", _always_allows_partial), (_GROUP_DOWN,),
    ),
    Mutant(
        "outages: all groups share the limit on operations in flight", Promise.APART, _ONE_LANE,
        (_GROUP_DOWN,),
    ),
    Mutant(
        "outages: REGISTER needs the meta group", Promise.APART,
        patch(operations, "_WITHOUT_META", operations._WITHOUT_META.replace(bytes([Kind.REGISTER]), b"")),
        (_META_DOWN,),
    ),
    Mutant(
        "outages: a handshake needs the meta group", Promise.APART,
        patch(ClientListener, "_may_welcome", lambda self, hello: self._directory.is_fresh), (_META_DOWN,),
    ),
    Mutant(
        "outages: an idle group writes no ticks", Promise.FREE, patch(LockMachine, "has_running_timers", False),
        (_scenario("test_change_of_leader_in_an_idle_group_hardly_lengthens_a_lease"),),
    ),
    Mutant(
        "outages: no tick precedes a shutdown", Promise.FREE, patch(GroupService, "tick", lambda self, now: None),
        (_scenario("test_graceful_shutdown_loses_no_time_even_without_regular_ticks"), _TICKS),
    ),
)  # fmt: skip
