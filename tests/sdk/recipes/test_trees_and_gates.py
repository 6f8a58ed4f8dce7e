"""Tree locks and gates."""

from __future__ import annotations

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast import Client
from holdfast.core.lease import DRIFT
from holdfast.fencing import TokenTooOld
from holdfast.testing import Simulation
from holdfast_common.protocol.limits import MARK_TTL_MS_MAX


async def test_tree_lock_in_session_conflicts_with_ancestors_and_descendants(client: Client, other: Client) -> None:
    async with client.session() as session, client.lock("{t}/a", session=session, tree=True, shared=True):
        for name in ("{t}", "{t}/a/b"):
            assert await other.try_lock(name, tree=True) is None
            async with other.lock(name, tree=True, shared=True, wait=0):
                assert (await other.get(name)).holders[0].tree


async def test_tree_lock_is_rejected_if_it_has_no_hash_tag_or_has_a_lock_delay(client: Client) -> None:
    with pytest.raises(holdfast.InvalidName, match="tag"):
        client.lock("a/b", tree=True)
    with pytest.raises(holdfast.InvalidArgument, match="lock delay"):
        client.lock("{t}/a", tree=True, lock_delay=1)


async def test_gate_keeps_token_for_a_week_by_default_or_forever_on_request(sim: Simulation, client: Client) -> None:
    await client.gate("for ever", 5, keep=None)
    for _ in range(2):
        await client.gate("printer", 5)
        await sim.advance(7 * 86400 - 1)
        with pytest.raises(TokenTooOld, match="has seen 5"):
            await client.gate("printer", 4)
    await sim.advance(7 * 86400 * DRIFT + 2)
    await client.gate("printer", 4)
    with pytest.raises(TokenTooOld):
        await client.gate("for ever", 4)


async def test_gate_rejects_a_token_or_retention_time_that_is_out_of_range(client: Client) -> None:
    await client.gate("printer", 1, keep=MARK_TTL_MS_MAX / 1000)
    for token, keep in ((0, 1), (2**53, 1), (1, 0), (1, MARK_TTL_MS_MAX / 1000 + 1)):
        with pytest.raises(holdfast.InvalidArgument):
            await client.gate("printer", token, keep=keep)


@pytest.mark.parametrize("keep_s", [86400, 396 * 86400, MARK_TTL_MS_MAX // 1000])
async def test_gate_keeps_its_token_for_the_full_retention_time_even_if_the_groups_clock_is_fast(
    client: Client, keep_s: int
) -> None:
    await client.gate("printer", 1, keep=keep_s)
    [mark] = (await client.get("printer")).marks
    assert mark.remaining is None or mark.remaining / 1.004 >= keep_s
