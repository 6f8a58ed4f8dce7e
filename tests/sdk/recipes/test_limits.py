"""Recipes wait for the tenant's rate and for quota shares for as long as the caller has asked."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast import Client, QuotaExceeded, Throttled
from holdfast.testing import Simulation, SyncSimulation, local_cluster
from holdfast_common.protocol.frames import Kind, encode
from holdfast_common.protocol.messages import Msg, refusal_of

from .wire import Wire, in_use


def throttle(wire: Wire, seconds: float, *, group: int = 0, retry_after_ms: int = 0) -> None:
    """Reject all requests for the next ``seconds``, in one group or in all groups."""
    core, send = wire.link.core, wire.link.send
    until_ms = core.clock() + seconds * 1000

    def send_or_refuse(message: int, to: int, request: int, body: bytes) -> None:
        left_ms = int(until_ms - core.clock())
        if left_ms > 0 and message in (Msg.OPS, Msg.READ) and group in (0, to):
            refusal = encode(refusal_of(Throttled("the rate is used up", retry_after_ms or left_ms, "rate", 100)))
            core.after(0, lambda: core.message(Msg.REFUSED, to, request, refusal))
        else:
            send(message, to, request, body)

    wire.link.send = send_or_refuse


async def test_throttled_lock_set_keeps_its_locks_and_acquires_the_rest_later(
    sim: Simulation, client: Client, wire: Wire
) -> None:
    names = [name for group in (1, 2, 3) for name in wire.names_in(group, 4)]
    throttle(wire, 20, group=client._transport.core.group_of(min(names)).number)
    async with sim.skipping():
        held = await client.lock_all(names, wait=60).acquire()
    assert sorted(held.tokens) == sorted(names)
    assert (wire.count(Kind.ACQUIRE), wire.count(Kind.RELEASE)) == (len(names), 0)


@pytest.fixture
def client_of_an_earlier_test() -> holdfast.sync.Client:
    """Return a client that joins the next simulation. The clock must not jump to its timer while others have work."""
    with SyncSimulation():
        earlier = holdfast.sync.connect()
        earlier.lock("earlier").acquire()
    return earlier


@pytest.mark.usefixtures("client_of_an_earlier_test")
async def test_lock_set_counts_a_retry_delay_from_the_rejection_and_not_from_the_end_of_the_other_tries(
    sim: Simulation, client: Client, wire: Wire
) -> None:
    names, core = [*wire.names_in(1, 2), *wire.names_in(2, 2)], client._transport.core
    throttle(wire, 8, group=1)
    throttle(wire, 3, group=2)
    began_ms = core.clock()
    async with sim.skipping():
        held = await client.lock_all(names, wait=10).acquire()
    assert 8000 <= wire.sent_ms[Kind.ACQUIRE] - began_ms < 9000
    await held.release()


async def test_lock_set_that_is_throttled_beyond_its_wait_raises_throttled_and_holds_nothing(
    sim: Simulation, client: Client, other: Client, wire: Wire
) -> None:
    throttle(wire, 20, group=1)
    async with sim.skipping():
        with pytest.raises(Throttled):
            await client.lock_all([*wire.names_in(1, 2), *wire.names_in(2, 2)], wait=10).acquire()
    await sim.advance()
    assert await in_use(other) == []


async def test_throttled_skip_held_waits_for_the_rate_unless_its_wait_is_zero(
    sim: Simulation, client: Client, other: Client, wire: Wire
) -> None:
    names = [name for group in (1, 2, 3) for name in wire.names_in(group, 4)]
    await other.lock_all(names[::2]).acquire()
    throttle(wire, 30, group=1)
    async with sim.skipping():
        with pytest.raises(Throttled):
            await client.lock_all(names, skip_held=True, wait=0).acquire()
        assert await in_use(other) == sorted(names[::2])
        held = await client.lock_all(names, skip_held=True).acquire()
    assert list(held.tokens) == sorted(names[1::2])


async def test_skip_held_acquires_a_lock_again_that_was_lost_while_others_were_delayed(
    sim: Simulation, client: Client, wire: Wire
) -> None:
    (late,), (expired, stolen) = wire.names_in(1, 1), wire.names_in(2, 2)
    throttle(wire, 20, group=1)
    acquiring = asyncio.create_task(client.lock_all([late, expired, stolen], skip_held=True).acquire())
    await sim.advance(1)
    await sim.expire(expired)
    stealing = asyncio.create_task(sim.steal(stolen))
    async with sim.skipping():
        held = await acquiring
    assert set(held.tokens) == {late, expired}
    assert (await stealing).held


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_skip_held_does_not_skip_a_silent_group_and_holds_nothing_afterwards(
    sim: Simulation, client: Client, other: Client, wire: Wire, is_cancelled: bool
) -> None:
    wire.loses = lambda group, kinds: group == 1 and Kind.ACQUIRE in kinds
    names = [*wire.names_in(1, 2), *wire.names_in(2, 2)]
    acquiring = asyncio.create_task(client.lock_all(names, skip_held=True).acquire())
    await sim.advance(1)
    assert await in_use(other) == sorted(names[2:])
    if is_cancelled:
        acquiring.cancel()
    async with sim.skipping():
        with pytest.raises(asyncio.CancelledError if is_cancelled else holdfast.Unavailable):
            await acquiring
    wire.loses = lambda group, kinds: False
    await sim.advance(10)
    assert await in_use(other) == []


async def test_throttled_once_waits_as_long_as_it_was_asked_to(sim: Simulation, client: Client, wire: Wire) -> None:
    throttle(wire, 20)
    async with sim.skipping():
        with pytest.raises(Throttled):
            await client.once("report", every=3600, wait=10).acquire()
        assert (await client.once("report", every=3600, wait=60).acquire()).held


async def test_throttled_client_that_loses_its_connection_does_not_spin(
    sim: Simulation, client: Client, wire: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    throttle(wire, 0.5)
    reads = [asyncio.create_task(client.get("a"))]
    await sim.advance(0.1)
    reads.append(asyncio.create_task(client.get("a")))
    await sim.cut_off()
    advance, wakes = wire.link.advance, []
    monkeypatch.setattr(wire.link, "advance", lambda: wakes.append(advance()))
    await sim.advance(2)
    await sim.heal()
    await sim.advance(1)
    await asyncio.gather(*reads)
    assert len(wakes) < 100


@pytest.mark.long
async def test_lock_set_near_the_quota_waits_for_rate_and_shares_and_beyond_it_raises() -> None:
    async def lock_all(tenant: str, count: int, **options: Any) -> int:
        key = (await admin.create_tenant(tenant, plan="free", held=400)).api_key
        async with holdfast.connect(cluster.url, key, timeout=2) as client:
            held = await client.lock_all([f"accounts/{number}" for number in range(count)], **options).acquire()
            return len(held.tokens)

    with local_cluster() as cluster:
        async with holdfast.admin.connect(cluster.url, cluster.operator_key) as admin:
            outcomes = await asyncio.gather(
                *(lock_all(f"all-{count}", count, wait=120) for count in (380, 410)),
                *(lock_all(f"free-{count}", count, skip_held=True) for count in (380, 410)),
                return_exceptions=True,
            )
    assert outcomes[::2] == [380, 380]
    assert [type(outcome) for outcome in outcomes[1::2]] == [QuotaExceeded] * 2
