"""A lock that was passed to another process is not logged or counted as lost, with and without an agent."""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
from contextlib import AsyncExitStack

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast_agent.locks import HAND_OVER_WAIT_MS
from holdfast_common.protocol.agent import AgentMsg, Release
from holdfast_common.protocol.security.lockid import LockID
from tests.sdk.observed import Observed
from tests.support.polling import until
from tests.system.integration import running

from .conftest import RunningAgent
from .machine import A, held
from .test_telemetry import scrape

TTL_S = 3


async def result_of(value):
    return await value if inspect.iscoroutine(value) else value


async def endings_of(service, name) -> list[str]:
    async def endings():
        return [each.reason for each in (await admin.history(name)).past]

    async with holdfast.admin.connect(service.url, service.api_key) as admin:
        return await until(endings, 20, interval_s=0.02)


async def has_expired(lock) -> None:
    await until(lambda: lock.loss == holdfast.Reason.EXPIRED)


@pytest.mark.long
@pytest.mark.parametrize("has_agent", [False, True], ids=["router", "agent"])
async def test_only_locks_that_were_not_passed_on_are_lost(service, tmp_path, caplog, has_agent):
    """All cases share one TTL, for a client for threads and one for asyncio."""
    caplog.set_level(logging.WARNING, "holdfast")
    seen, tag = Observed(), tmp_path.name

    async def pass_on(client, name, attribute):
        lock = await result_of(client.lock(name, ttl=TTL_S, renew=False).acquire())
        value = getattr(lock, attribute)
        lock_id = (
            value if attribute == "id" else LockID(worker._core.tenant, name, value).text(worker._core.signing_key)
        )
        await worker.renew(lock_id, ttl=60)
        await has_expired(lock)
        await asyncio.sleep(1)  # The agent's lease ends a little later.
        assert await worker.check(lock_id)
        await worker.release(lock_id)
        assert await endings_of(service, name) == ["released"]

    async def keep(client, name):
        lock = await result_of(client.lock(name, ttl=TTL_S, renew=False).acquire())
        lock.on_lost(lambda _: None)
        await has_expired(lock)
        with pytest.raises(holdfast.LockLost):
            await result_of(lock.release())

    def block_of_thread():
        with pytest.raises(holdfast.LockLost), threads.lock(f"{tag}/lost/1", ttl=TTL_S, renew=False) as lock:
            assert lock.id
            assert lock.lost.wait(20)

    async def block_of_task():
        with pytest.raises(holdfast.LockLost):
            async with tasks.lock(f"{tag}/lost/2", ttl=TTL_S, renew=False) as lock:
                assert lock.id
                await asyncio.sleep(20)

    async with AsyncExitStack() as stack:
        agent = has_agent and stack.enter_context(RunningAgent(service, tmp_path / "agent.sock"))
        arguments = agent.url if agent else service.url, service.api_key
        threads = stack.enter_context(holdfast.sync.connect(*arguments, telemetry=seen.telemetry))
        tasks = await stack.enter_async_context(holdfast.connect(*arguments, telemetry=seen.telemetry, held_by="agent"))
        worker = await stack.enter_async_context(holdfast.connect(service.url, service.api_key))
        await asyncio.gather(
            *(
                pass_on(client, f"{tag}/passed/{number}/{attribute}", attribute)
                for number, client in enumerate((threads, tasks))
                for attribute in ("id", "token")
            ),
            keep(threads, f"{tag}/lost/3"),
            keep(tasks, f"{tag}/lost/4"),
            asyncio.to_thread(block_of_thread),
            block_of_task(),
        )
        await until(lambda: caplog.text.count("lost lock") >= 4)
        assert [f"lost lock '{tag}/lost/{number}'" in caplog.text for number in range(1, 5)] == [True] * 4
        assert "/passed/" not in caplog.text
        assert seen.totals("losses") == {"expired": 4}
        assert seen.totals("holds") == {"lost": 4, "released": 4}
        if agent:
            assert "/passed/" not in agent.said()


@pytest.mark.long
async def test_agent_and_history_count_no_loss_for_passed_locks(service, tmp_path):
    environment = {**os.environ, **service.environment}
    with (
        RunningAgent(service, tmp_path / "agent.sock", "--metrics", "127.0.0.1:0") as agent,
        holdfast.sync.connect(agent.url, agent.key) as sender,
        holdfast.sync.connect(service.url, service.api_key) as worker,
    ):
        step = running.holdfast(
            "acquire", "pipeline", f"--ttl={TTL_S}s", environment=environment | {"HOLDFAST_URL": agent.url}
        )
        ids = [step.stdout.strip(), sender.lock("job", ttl=TTL_S, renew=False).acquire().id]
        for lock_id in ids:
            worker.renew(lock_id, ttl=60)
        await asyncio.sleep(TTL_S + HAND_OVER_WAIT_MS / 1000 + 0.5)
        for lock_id in ids:
            worker.release(lock_id)
        assert (step.stderr, scrape(agent)["losses_total expired"]) == ("", 0)
    for name in ("pipeline", "job"):
        assert await endings_of(service, name) == ["released"]


@pytest.mark.parametrize(
    ("delay_ms", "losses"), [(HAND_OVER_WAIT_MS - 500, 0), (HAND_OVER_WAIT_MS + 500, 1)], ids=["in time", "late"]
)
def test_agent_counts_an_expiry_unless_the_process_hands_the_lock_over(machine, delay_ms, losses):
    wire = machine.process()
    token = held(wire, A, ttl_ms=3000, renews=False).token
    machine.pass_time(3000)
    machine.pass_time(delay_ms)
    wire.ask(AgentMsg.HAND_OVER, [Release(A, token)])
    machine.pass_time(10_000)
    assert machine.upstream.event_counts["losses.expired"] == losses
