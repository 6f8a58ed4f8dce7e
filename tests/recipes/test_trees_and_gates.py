"""Tree locks and gates."""

from __future__ import annotations

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast import Client
from holdfast.fencing import TokenTooOld
from holdfast.protocol.limits import MARK_TTL_MS_MAX
from holdfast.testing import Simulation


async def test_a_tree_lock_of_a_session_excludes_above_and_below(client: Client, other: Client) -> None:
    async with client.session() as session, client.lock("{t}/a", session=session, tree=True, shared=True):
        for name in ("{t}", "{t}/a/b"):
            assert await other.try_lock(name, tree=True) is None
            async with other.lock(name, tree=True, shared=True, wait=0):
                assert (await other.get(name)).holders[0].tree


async def test_what_a_tree_lock_cannot_be(client: Client) -> None:
    with pytest.raises(holdfast.InvalidName, match="tag"):
        client.lock("a/b", tree=True)
    with pytest.raises(holdfast.InvalidArgument, match="lock delay"):
        client.lock("{t}/a", tree=True, lock_delay=1)


async def test_a_gate_remembers_for_a_week_after_its_last_use_or_for_ever(sim: Simulation, client: Client) -> None:
    await client.gate("for ever", 5, keep=None)
    for _ in range(2):
        await client.gate("printer", 5)
        await sim.advance(7 * 86400 - 1)
        with pytest.raises(TokenTooOld, match="has seen 5"):
            await client.gate("printer", 4)
    await sim.advance(2)
    await client.gate("printer", 4)
    with pytest.raises(TokenTooOld):
        await client.gate("for ever", 4)


async def test_the_limits_of_a_gate(client: Client) -> None:
    await client.gate("printer", 1, keep=MARK_TTL_MS_MAX / 1000)
    for token, keep in ((0, 1), (2**53, 1), (1, 0), (1, MARK_TTL_MS_MAX / 1000 + 1)):
        with pytest.raises(holdfast.InvalidArgument):
            await client.gate("printer", token, keep=keep)
