"""Finds the groups of stragglers before a request is admitted or sent, so that holders need no other group."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

from holdfast.core.client import ClientCore
from holdfast.core.runtime import complete
from holdfast.core.search import NO_TOKEN, Search, is_silent, patience_ms
from holdfast.errors import HoldfastError
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.redirects import SLOT_OWNER

from ..dispatch.groups import Groups
from .local_transport import ask

SEARCH_S: Final = 0.5
"""The longest time for which a search delays the admission of a request."""
SEARCHED_NAMES_MAX: Final = 4096
"""The number of a tenant's names that are searched at once. Searches are not charged, so they need a limit."""


class Stragglers:
    """``open_cores_of(tenant)`` returns the in-process clients that a tenant has now. ``core_of(tenant)`` returns one
    of them, and creates it if necessary."""

    def __init__(
        self, groups: Groups, core_of: Callable[[int], ClientCore], open_cores_of: Callable[[int], list[ClientCore]]
    ) -> None:
        self._groups = groups
        self._core_of = core_of
        self._open_cores_of = open_cores_of
        self._searched: Counter[int] = Counter()

    def redirect_of(self, tenant: int, hashed: int) -> int:
        """Return the group to which a client of the tenant has been redirected for a hash, or ``SLOT_OWNER``."""
        for core in self._open_cores_of(tenant):
            if (group := core.redirects.group_of(hashed)) != SLOT_OWNER:
                return group
        return SLOT_OWNER

    async def search(self, tenant: int, names: set[str]) -> None:
        """Look for valid names in the groups that are not stalled, and redirect the tenant's clients to them."""
        if self._searched[tenant] + len(names) > SEARCHED_NAMES_MAX:
            return
        core = self._core_of(tenant)
        healthy = [group for group in core.all_groups() if not is_stalled(self._groups, group.number)]
        ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        pending = set(names)

        def on_end(name: str, search: Search) -> None:
            self._searched[tenant] -= 1
            if not self._searched[tenant]:
                del self._searched[tenant]
            if search.found is not None:
                _redirect(self._open_cores_of(tenant), name, search.found.number)
            pending.remove(name)
            if not pending:
                complete(ended)

        self._searched[tenant] += len(names)
        for name in names:
            Search(core, name, NO_TOKEN, healthy, partial(on_end, name))
        await asyncio.wait([ended], timeout=SEARCH_S)


def is_stalled(groups: Groups, number: int) -> bool:
    dispatch = groups.of_locks.get(number)
    return dispatch is not None and dispatch.is_stalled


def _redirect(cores: Iterable[ClientCore], name: str, group: int) -> None:
    for core in cores:
        core.expect(name, core.group(group))


def may_ask_wrong_group(core: ClientCore, name: str) -> bool:
    """Return whether the name may be a straggler, and the group to which a write would go may be down."""
    return core.splits and is_silent(core.group_of(name))


async def find_group(core: ClientCore, name: str) -> None:
    """Learn a name's group with a read, before a write that must not be sent to a second group.

    A read is not a priority operation, so the write does not wait long for it, and does not need it to succeed.
    """
    with suppress(HoldfastError, TimeoutError):
        async with asyncio.timeout(3 * patience_ms(core.group_of(name)) / 1000):
            await ask(core, Kind.CHECK, name, NO_TOKEN)
