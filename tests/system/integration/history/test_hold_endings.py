"""The history counts a hold as lost exactly if its holder lost it (``docs/reference/guarantees.md``, How holds end)."""

from __future__ import annotations

import asyncio
import os
import secrets
from pathlib import Path

import httpx
import pytest
import redis

import holdfast
import holdfast.admin
from holdfast.cluster import LocalCluster
from tests.support.agent import AgentProcess
from tests.system.integration import running

pytestmark = pytest.mark.guarantee


async def ending_of(service: LocalCluster, name: str) -> tuple[str, str]:
    async with holdfast.admin.connect(service.url, service.api_key) as admin, asyncio.timeout(20):
        while not (past := (await admin.history(name)).past):
            await asyncio.sleep(0.02)
    return past[0].reason, past[0].text


async def hang(lock: holdfast.Lock) -> None:
    with pytest.raises(holdfast.LockLost):
        async with lock:
            await asyncio.sleep(30)


async def test_holder_that_exceeds_max_duration_has_lost_its_lock(
    service: LocalCluster, client: holdfast.Client
) -> None:
    async with client.session() as session:
        await asyncio.gather(
            hang(client.lock("hung", max_duration=0.2)), hang(session.lock("hung-2", max_duration=0.2))
        )
        for name in ("hung", "hung-2"):
            assert await ending_of(service, name) == ("expired", "it was held for its max_duration of 0.2 s")


async def test_max_duration_is_a_loss_through_an_agent(service: LocalCluster, tmp_path: Path) -> None:
    agent = AgentProcess(tmp_path / "agent.sock", env={**os.environ, **service.environment})
    agent.start()
    try:
        async with holdfast.connect(agent.url, service.api_key, held_by="agent") as client:
            await hang(client.lock("hung-3", max_duration=0.2))
            assert await ending_of(service, "hung-3") == ("expired", "it was held for its max_duration of 0.2 s")
    finally:
        agent.stop()


async def test_command_that_is_stopped_has_lost_its_lock(service: LocalCluster, settings: dict[str, str]) -> None:
    running.holdfast("lock", "--max-duration", "0.2s", "stopped", "--", "sleep", "30", environment=settings)
    reason, text = await ending_of(service, "stopped")
    assert (reason, "duration" in text) == ("expired", True)


async def test_release_by_lock_id_is_a_loss_only_under_a_block(service: LocalCluster, client: holdfast.Client) -> None:
    async with holdfast.connect(service.url, service.api_key) as other:
        passed_on = await client.lock("passed-on").acquire()
        await other.release(passed_on.id)
        with pytest.raises(holdfast.LockLost):
            async with client.lock("interrupted") as lock:
                release = asyncio.create_task(other.release(lock.id))
                await asyncio.sleep(30)
        await release
    assert [(await ending_of(service, name))[0] for name in ("passed-on", "interrupted")] == ["released", "forced"]


async def test_http_caller_that_ends_its_session_has_released_its_locks(service: LocalCluster) -> None:
    headers = {"Authorization": f"Bearer {service.api_key}"}
    async with httpx.AsyncClient(base_url=service.http_url, headers=headers, timeout=20) as http:
        session = (await http.post("/v1/sessions", json={})).raise_for_status().json()["session"]
        (await http.post("/v1/acquire", json={"name": "in-session", "session": session})).raise_for_status()
        (await http.delete(f"/v1/sessions/{session}")).raise_for_status()
    assert await ending_of(service, "in-session") == ("released", "")


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("SET {} two PX 60000", "stolen"),
        ("GETSET {} two", "stolen"),
        ("SET {} two XX PX 60000", "released"),  # as ShedLock extends its lock
        ("EVAL return(redis.call('get',KEYS[1])=='one'and(redis.call('set',KEYS[1],'two'))) 1 {}", "released"),
    ],
)
async def test_redis_key_is_stolen_unless_its_holder_may_have_changed_the_value(
    service: LocalCluster, command: str, reason: str
) -> None:
    name = f"key/{secrets.token_hex(8)}"
    with redis.Redis.from_url(service.resp_url) as keys:
        keys.set(name, "one", nx=True, px=60_000)
        keys.execute_command(*command.format(name).split())
        assert keys.get(name) == b"two"
        assert (await ending_of(service, name))[0] == reason
        keys.delete(name)
