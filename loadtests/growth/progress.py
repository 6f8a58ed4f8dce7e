"""Waits for the stages of a change of groups."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Mapping
from contextlib import suppress

import holdfast
from holdfast import OutcomeUnknown, Unavailable
from holdfast.admin import Admin
from holdfast_common.protocol.admin.cluster import ClusterInfo
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.names import slot_of
from holdfast_shard.formation import BUILT_IN_TENANT
from loadtests.harness.workers import RunFailed

TIMEOUT_S = 180.0
CALL_S = 60.0
"""The timeout of the calls that prepare and check a run."""
POLL_S = 0.2
TOLERANCE = 0.2
"""The part of an even share by which a group may miss its own."""
PROBES_AT_ONCE = 16


def is_balanced(counts: Mapping[int, int], groups: int) -> bool:
    """Return whether the first ``groups`` groups each have an even share, and all others none, within the tolerance."""
    share = sum(counts.values()) / groups
    numbers = counts.keys() | range(1, groups + 1)
    return all(abs(counts.get(each, 0) - share * (each <= groups)) <= TOLERANCE * share for each in numbers)


def slots_of(state: ClusterInfo) -> dict[int, int]:
    return {each.group: each.slots for each in state.groups[1:]}


async def await_state(admin: Admin, goal: str, is_reached: Callable[[ClusterInfo], bool]) -> ClusterInfo:
    """Return the first cluster state that reaches the goal. Raise :class:`RunFailed` if there is none in time."""
    deadline, state = time.monotonic() + TIMEOUT_S, None
    while time.monotonic() < deadline:
        with suppress(Unavailable, OutcomeUnknown):
            if is_reached(state := await admin.cluster()):
                return state
        await asyncio.sleep(POLL_S)
    raise RunFailed(f"{goal} must take at most {TIMEOUT_S:g} s, got the state {state}")


def name_in_each_slot(prefix: str) -> list[str]:
    names: dict[int, str] = {}
    for number in itertools.takewhile(lambda _: len(names) < SLOTS, itertools.count()):
        name = f"{prefix}{number}"
        names[slot_of(BUILT_IN_TENANT, name)] = name
    return list(names.values())


async def serving_groups(client: holdfast.Client, names: list[str]) -> dict[int, int]:
    """Acquire the names in a session, and return how many of them each group has granted."""
    async with client.session(ttl=60) as session:
        locks = [session.lock(name, wait=TIMEOUT_S) for name in names]
        pending = iter(locks)

        async def acquire() -> None:
            for lock in pending:
                await lock.acquire()

        await asyncio.gather(*(acquire() for _ in range(PROBES_AT_ONCE)))
        return {part.group: part.held async for part in client.sessions() if part.id == session.id}


async def await_shares(admin: Admin, client: holdfast.Client, groups: int, names: list[str]) -> None:
    """Wait until each group serves its share of ``names``. They are acquired once the slot table makes that likely."""
    await await_state(admin, "balancing the slots", lambda state: is_balanced(slots_of(state), groups))
    deadline = time.monotonic() + TIMEOUT_S
    while not is_balanced(counts := await serving_groups(client, names), groups):
        if time.monotonic() > deadline:
            raise RunFailed(f"{groups} groups must serve even shares of new locks, got {counts}")


async def await_settled(admin: Admin) -> int:
    """Wait until the cluster has settled, and return the number of its stragglers."""
    state = await await_state(admin, "settling", lambda state: state.settled)
    return sum(each.stragglers or 0 for each in state.groups)


async def await_stragglers(admin: Admin) -> None:
    """Wait until all stragglers have followed their slots."""
    await await_state(admin, "moving stragglers", lambda state: all(each.stragglers == 0 for each in state.groups[1:]))
