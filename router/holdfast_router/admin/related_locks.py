"""Reads the locks that a session holds, and the tree locks that conflict with a lock."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final, NamedTuple

from msgspec import Struct

from holdfast_common.protocol.admin.requests import LockDetail
from holdfast_common.protocol.batches import page_options
from holdfast_common.protocol.frames import (
    FROM_OWNER,
    Answers,
    HoldsView,
    Kind,
    LockView,
    Mode,
    Options,
    RankedPage,
    WaiterView,
)
from holdfast_common.protocol.limits import LIST_PAGE_MAX
from holdfast_common.protocol.names import check_name, check_tree_name, folders_of
from holdfast_common.protocol.tenants import Tenant

from ..meta.client import InternalClient, Locate, Route, detail_of
from .fan_out import call_each
from .locks import GROUP_TIMEOUT_S, lock_detail

SESSION_LOCKS_MAX: Final = 1000
DESCENDANT_PAGES_MAX: Final = 5
RELATIVES_MAX: Final = 20
"""The most queues that one request reads, and the most locks in each list of its result."""


class SessionLocks(Struct, frozen=True):
    locks: list[tuple[str, int]]
    """The name and the token of the first locks, sorted by name."""
    missing_groups: list[int]


class TreeConflicts(Struct, frozen=True):
    blockers: list[LockDetail]
    """The ancestors and descendants whose holders or earlier waiters block a waiter of the lock."""
    blocked: list[LockDetail]
    """The ancestors and descendants with a waiter that the lock blocks."""
    is_cut_short: bool


class _TreeRequest(NamedTuple):
    is_exclusive: bool
    waited_ms: float
    """The time in the queue. It is infinite for a holder, which is ahead of every waiter that it conflicts with."""


class RelatedLocks:
    """``groups_of`` and ``locate`` are the same as for :class:`LockAdmin`. If ``charged`` is true, the reads count
    against the tenant's rate limit."""

    def __init__(self, internal: InternalClient, groups_of: Callable[[int], list[int]], locate: Locate) -> None:
        self._internal = internal
        self._groups_of = groups_of
        self._locate = locate

    async def of_session(self, tenant: int, session: bytes, *, charged: bool) -> SessionLocks:
        async def read(group: int) -> HoldsView:
            answers = await self._internal.ask(
                group, tenant, Kind.HOLDS, wait_s=GROUP_TIMEOUT_S, options=Options(session=session), charged=charged
            )
            return detail_of(answers, HoldsView)

        groups = self._groups_of(tenant)
        views, _ = await call_each(groups, read)
        held = sorted((row.name, row.token) for view in views.values() for row in view.held)
        return SessionLocks(held[:SESSION_LOCKS_MAX], [group for group in groups if group not in views])

    async def in_tree(self, tenant: Tenant, name: str, prefix: str, *, charged: bool) -> TreeConflicts:
        """Return the conflicts of a tree lock with its ancestors and descendants that start with ``prefix``."""
        check_name(name)
        check_tree_name(name)

        async def read(name: str, kind: Kind) -> Answers:
            route = Route(self._internal, self._locate, tenant.number, name)
            return await route.read(kind, wait_s=GROUP_TIMEOUT_S, charged=charged)

        async def read_view(name: str) -> LockView:
            return detail_of(await read(name, Kind.GET), LockView)

        async def read_queue(view: LockView) -> list[WaiterView]:
            return detail_of(await read(view.name, Kind.WAITERS), list[WaiterView])

        folders = [folder for folder in folders_of(name) if folder.startswith(prefix)]
        lock, *ancestors = await asyncio.gather(*map(read_view, [name, *folders]))
        descendants, has_more = await self._descendants(tenant.number, name, charged)
        awaited = [view for view in (lock, *ancestors, *descendants) if view.waiters]
        queues = await asyncio.gather(*map(read_queue, awaited[:RELATIVES_MAX]))
        queue_of = {view.name: queue for view, queue in zip(awaited, queues, strict=False)}
        own = _requests(lock, queue_of.get(name, []))
        relatives = [(view, _requests(view, queue_of.get(view.name, []))) for view in (*ancestors, *descendants)]
        blockers = [view for view, requests in relatives if _blocks(requests, own)]
        blocked = [view for view, requests in relatives if _blocks(own, requests)]
        return TreeConflicts(
            [lock_detail(view, tenant) for view in blockers[:RELATIVES_MAX]],
            [lock_detail(view, tenant) for view in blocked],
            has_more or max(len(awaited), len(blockers)) > RELATIVES_MAX,
        )

    async def _descendants(self, tenant: int, name: str, charged: bool) -> tuple[list[LockView], bool]:
        """Return the first locks below a name, and whether there may be more. A tree's names are all in one slot."""
        route = Route(self._internal, self._locate, tenant, f"{name}/")
        views: list[LockView] = []
        cursor = start = f"{route.slot}:"
        for _ in range(DESCENDANT_PAGES_MAX):
            options = page_options(LIST_PAGE_MAX, cursor)
            answers = await route.read(
                Kind.LIST, wait_s=GROUP_TIMEOUT_S, charged=charged, token=FROM_OWNER, options=options
            )
            page = detail_of(answers, RankedPage)
            views += page.locks
            cursor = page.cursor
            if not cursor.startswith(start):
                return views, False
        return views, True


def _requests(view: LockView, queue: list[WaiterView]) -> list[_TreeRequest]:
    holds = [_TreeRequest(each.mode == Mode.EXCLUSIVE, inf) for each in view.holders if each.tree]
    return holds + [_TreeRequest(each.mode == Mode.EXCLUSIVE, each.waited_ms) for each in queue if each.tree]


def _blocks(requests: list[_TreeRequest], others: list[_TreeRequest]) -> bool:
    """Return whether one of ``requests`` is ahead of one of ``others``, and conflicts with it."""
    first = max((each.waited_ms for each in requests), default=-inf)
    first_exclusive = max((each.waited_ms for each in requests if each.is_exclusive), default=-inf)
    return any((first if other.is_exclusive else first_exclusive) > other.waited_ms for other in others)
