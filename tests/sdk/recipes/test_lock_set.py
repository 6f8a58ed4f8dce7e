"""Lock sets, which acquire all of several names or none."""

from __future__ import annotations

import asyncio
import pickle
from random import Random

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast import Client
from holdfast._client.recipes.lock_set import CONTENDED_MS, LOCK_SET_NAMES_MAX
from holdfast.testing import Simulation, SyncSimulation
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, encode
from holdfast_common.protocol.messages import Msg, Refusal

from .wire import Wire, in_use

NAMES = list("abcde")


async def test_uncontended_set_takes_one_batch_per_group(client: Client, other: Client, wire: Wire) -> None:
    names = [name for group in (1, 2, 3) for name in wire.names_in(group, 2)]
    async with client.lock_all(names + names) as held:
        assert wire.batches == [[Kind.ACQUIRE] * 2] * 3
        assert all([await other.check(name, held.tokens[name]) for name in names])
        await held.extend(100)
        assert held.remaining() > 90
        assert (await held.owned(), await held.locked()) == (True, True)
    assert (await held.owned(), await held.locked()) == (False, False)


async def test_waiting_lock_set_holds_only_the_locks_that_sort_earlier_and_reacquires_a_lost_one(
    sim: Simulation, client: Client, other: Client
) -> None:
    async with other.lock("c"):
        waiting = asyncio.create_task(client.lock_all(reversed(NAMES)).acquire())
        await sim.advance()
        assert await in_use(other) == ["a", "b", "c"]
        stolen = await sim.steal("a")
        assert await in_use(other) == ["a", "c"]
    await stolen.release()
    async with await waiting as held:
        assert await held.owned()


async def test_set_known_to_be_contended_takes_two_round_trips(
    sim: Simulation, client: Client, other: Client, wire: Wire
) -> None:
    names = sorted(wire.names_in(1, 5))

    async def acquires_by_batch() -> list[int]:
        wire.batches.clear()
        async with client.lock_all(names):
            return [batch.count(Kind.ACQUIRE) for batch in wire.batches if Kind.ACQUIRE in batch]

    for expected in ([5, 1, 4], [1, 4]):
        async with other.lock_all(names):
            waiting = asyncio.create_task(acquires_by_batch())
            await sim.advance()
        assert await waiting == expected
    await sim.advance(CONTENDED_MS / 1000)
    assert await acquires_by_batch() == [5]


async def test_overlapping_sets_are_exclusive_and_do_not_deadlock(sim: Simulation) -> None:
    owned: set[str] = set()

    async def transfer(rng: Random) -> None:
        client = await holdfast.connect()
        for _ in range(8):
            names = rng.sample("abcdefghijkl", rng.randint(2, 9))
            async with client.lock_all(names):
                assert owned.isdisjoint(names)
                owned.update(names)
                await client.get("a")
                owned.difference_update(names)

    await asyncio.gather(*(transfer(Random(seed)) for seed in range(8)))


async def test_waits_for_all_locks_of_a_set_share_one_deadline(sim: Simulation, client: Client, other: Client) -> None:
    async with other.lock("d"):
        async with other.lock("b"):
            waiting = asyncio.create_task(client.lock_all(NAMES, wait=10).acquire())
            await sim.advance(6)
        await sim.advance(4.1)
        with pytest.raises(holdfast.LockTimeout, match="'d' was not acquired within 10 s"):
            waiting.result()
        assert not await client.lock_all(NAMES).acquire(blocking=False)
    assert await in_use(other) == []


async def test_losing_one_lock_loses_whole_set(sim: Simulation, client: Client) -> None:
    held = await client.lock_all(NAMES).acquire()
    reasons: list[holdfast.Reason] = []
    held.on_lost(reasons.append)
    await sim.expire("d")
    await sim.expire("b")
    assert (held.held, reasons) == (False, [holdfast.Reason.EXPIRED])
    with pytest.raises(holdfast.LockLost, match="'d'"):
        _ = held.tokens
    with pytest.raises(holdfast.LockLost, match="'d'"):
        await held.release()
    await sim.advance()
    assert await in_use(client) == []


async def test_lock_set_that_is_no_longer_referenced_stays_held_when_its_task_ends(
    sim: Simulation, client: Client
) -> None:
    async def forget() -> None:
        await client.lock_all(NAMES).acquire()

    await asyncio.gather(forget(), sim.advance(100))
    assert await in_use(client) == sorted(NAMES)


async def test_set_accepts_maximum_size_and_rejects_invalid_name_lists(client: Client) -> None:
    names = [str(number) for number in range(LOCK_SET_NAMES_MAX)]
    async with client.lock_all(names) as held:
        assert len(held.tokens) == LOCK_SET_NAMES_MAX
    for wrong in ([], [*names, "more"], "abc"):
        with pytest.raises(holdfast.InvalidArgument):
            client.lock_all(wrong)


async def test_skip_held_acquires_the_free_names_and_concerns_only_those(
    sim: Simulation, client: Client, other: Client, wire: Wire
) -> None:
    async with other.lock("a"), client.lock("c"):
        async with client.lock_all(NAMES, skip_held=True) as held:
            assert list(held.tokens) == ["b", "d", "e"]
            assert all([await other.check(name, token) for name, token in held.tokens.items()])
            assert (held.name, await held.owned(), await held.locked()) == ("b", True, True)
            assert "['b', 'd', 'e'] held" in repr(held)
        assert not await held.locked()
        assert await in_use(other) == ["a", "c"]
    assert wire.count(Kind.ACQUIRE) == 1 + len(NAMES)
    async with held:  # Each acquire tries all names again.
        assert list(held.tokens) == NAMES


async def test_skip_held_raises_at_once_if_no_name_is_free(client: Client, other: Client) -> None:
    async with other.lock_all(NAMES, shared=True):
        for wait in (None, 0):
            with pytest.raises(holdfast.LockTimeout, match="none of its names free"):
                await client.lock_all(NAMES, skip_held=True, wait=wait).acquire()
        assert not await client.lock_all(NAMES, skip_held=True).acquire(blocking=False)
        async with other.lock("f"), client.lock_all([*NAMES, "f"], skip_held=True, shared=True) as held:
            assert list(held.tokens) == NAMES


async def test_skip_held_rejects_a_time_limit(client: Client) -> None:
    with pytest.raises(holdfast.InvalidArgument, match=r"claim_any\(names, wait=5\)"):
        client.lock_all(NAMES, skip_held=True, wait=5)
    with pytest.raises(holdfast.InvalidArgument, match="never waits for a holder"):
        await client.lock_all(NAMES, skip_held=True).acquire(timeout=5)


def _all_of(names: list[str]) -> list[str]:
    return names


def test_pickled_decorator_with_skip_held_runs_in_a_thread() -> None:
    with SyncSimulation():
        client = holdfast.sync.connect()
        rows = pickle.loads(pickle.dumps(client.lock_all(_all_of, skip_held=True)))

        @rows
        def work(names: list[str]) -> list[str]:
            return list(rows.current.tokens)

        with client.lock_all(["a", "b"]):
            assert work(NAMES) == ["c", "d", "e"]


@pytest.mark.parametrize("refusing", [1, 2])
async def test_error_of_a_release_that_freed_some_locks_is_not_definite(
    client: Client, other: Client, wire: Wire, refusing: int
) -> None:
    names = {group: wire.names_in(group, 1)[0] for group in (1, 2)}
    held = await client.lock_all(names.values()).acquire()
    core, send = wire.link.core, wire.link.send

    def send_or_refuse(message: int, group: int, request: int, body: bytes) -> None:
        if group == refusing:
            refusal = encode(Refusal(Code.FORBIDDEN, "not now"))
            asyncio.get_running_loop().call_soon(core.message, Msg.REFUSED, group, request, refusal)
        else:
            send(message, group, request, body)

    wire.link.send = send_or_refuse
    with pytest.raises(holdfast.Forbidden) as raised:
        await held.release()
    assert await in_use(other) == [names[refusing]]
    assert not raised.value.definite
