"""The recipes against a real cluster: the examples in the docs, signals, the CLI, an agent, API keys and quotas."""

from __future__ import annotations

import asyncio
import re
import signal
import subprocess
from pathlib import Path

import pytest

import holdfast
import holdfast.admin
import holdfast.sync
from holdfast.cluster import LocalCluster
from holdfast.testing import Tenant, fresh_tenant
from tests.agent.conftest import RunningAgent
from tests.support.polling import wait_until
from tests.support.sampling import mostly_long
from tests.system.integration.running import HOLDFAST

from .programs import python

pytestmark = [pytest.mark.usefixtures("holdfast_tenant"), pytest.mark.suite("test-integration")]

PAGE = (Path(__file__).parents[3] / "docs" / "guide" / "recipes.md").read_text()
PROGRAMS = dict(re.findall(r"^## ([^\n]+).*?^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL))

INTERRUPTED = """
import holdfast.sync
client = holdfast.sync.connect()
for lock in (client.lock_all("a b c".split()), client.once("b", every=60, wait=600), client.election("b").campaign()):
    try:
        lock.acquire()
    except KeyboardInterrupt:
        input()
"""

INTERRUPTED_WORKER = """
import holdfast.sync
client = holdfast.sync.connect()
claim = client.claim_any(prefix="o/", ttl=600)
try:
    claim.acquire()
except KeyboardInterrupt:
    input()
client.offer("o/1")
print(claim.acquire().name)
"""


@pytest.mark.parametrize("title", mostly_long(PROGRAMS, fast=2))
def test_example_in_recipes_guide_prints_documented_output(
    title: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert len(PROGRAMS) == PAGE.count("```python")
    monkeypatch.chdir(tmp_path)
    with python(PROGRAMS[title]) as process:
        output, errors = process.communicate(timeout=60)
    assert errors == b""
    assert output.decode().splitlines() == re.findall(r"print\(.*\)  # (.*)", PROGRAMS[title])


@pytest.mark.long
def test_ctrl_c_during_acquire_leaves_nothing_held_or_queued() -> None:
    with holdfast.sync.connect() as client, client.lock("b"), python(INTERRUPTED) as process:
        assert process.stdin is not None
        for _ in range(3):
            wait_until(lambda: client.get("b").waiters == 1, "the program waits for the lock")
            process.send_signal(signal.SIGINT)
            wait_until(
                lambda: [(info.name, info.waiters) for info in client.list()] == [("b", 0)], "the queue is empty"
            )
            process.stdin.write(b"\n")
        assert process.wait(30) == 0


@pytest.mark.long
def test_ctrl_c_cancels_waiting_claim_in_every_group(holdfast_tenant: Tenant, holdfast_cluster: LocalCluster) -> None:
    async def waiters() -> int:
        async with holdfast.admin.connect(holdfast_tenant.url, holdfast_tenant.api_key) as admin:
            return sum([usage.quotas["waiters"].used async for usage in admin.usage()])

    with python(INTERRUPTED_WORKER) as process:
        wait_until(lambda: asyncio.run(waiters()) == holdfast_cluster.shape.groups, "the claim waits")
        process.send_signal(signal.SIGINT)
        wait_until(lambda: asyncio.run(waiters()) == 0, "the claim has left all queues")
        assert process.communicate(b"\n", timeout=30) == (b"o/1\n", b"")


def test_lock_command_supports_periodic_jobs_with_retries_and_tree_locks() -> None:
    def lock(arguments: str, code: int = 0) -> tuple[int, str]:
        command = [HOLDFAST, "lock", *arguments.split(), "--", "sh", "-c", f"printf ran; exit {code}"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        return result.returncode, result.stdout + result.stderr

    assert [lock("a --once-per 8000h --timezone UTC", code) for code in (3, 0)] == [(3, "ran"), (0, "")]
    assert [lock("b --once-per 8000h --timezone UTC --retry", code) for code in (3, 0, 0)] == [
        (3, "ran"),
        (0, "ran"),
        (0, ""),
    ]
    assert "needs --once-per" in lock("a --retry")[1]
    with holdfast.sync.connect() as client, client.lock("{t}", tree=True):
        assert lock("{t}/a --tree --wait 0")[0] == 75


def test_recipes_acquire_locks_that_are_delegated_to_an_agent(holdfast_cluster: LocalCluster, tmp_path: Path) -> None:
    with (
        RunningAgent(holdfast_cluster, tmp_path / "agent.sock") as agent,
        holdfast.sync.connect(f"holdfast+unix://{agent.path}") as client,
    ):

        def is_kept(name: str) -> bool:
            client.lock(name).acquire().release()
            return any(holder.delegated for info in client.list(name) for holder in info.holders)

        wait_until(lambda: all(map(is_kept, (*"abcdef", "o/1", "{t}/a"))), "the agent keeps the names")
        client.offer("o/1")
        for lock in (
            client.once("a", every=60),
            client.claim_any(["b"], wait=0),
            client.claim_any(["c"], wait=5),
            client.claim_any(prefix="o/", wait=5),
            client.lock_all(["d", "e"], wait=0),
            client.election("f").campaign(wait=0),
        ):
            with lock:
                assert lock.owned()
        with client.lock("{t}", tree=True):
            assert client.try_lock("{t}/a", tree=True) is None


async def test_lock_outside_the_prefix_of_the_api_key_is_rejected_without_failing_its_batch(
    holdfast_tenant: Tenant,
) -> None:
    async with holdfast.admin.connect(holdfast_tenant.url) as admin:
        key = (await admin.create_key(prefix="mine/")).api_key
    async with holdfast.connect(api_key=key) as client:
        results = await asyncio.gather(
            client.offer(*(f"mine/{number}" for number in range(9))),
            client.offer("mine/x", "theirs/1"),
            client.withdraw("theirs/1"),
            client.try_any(["mine/1", "theirs/1"]),
            client.try_any(prefix="theirs/"),
            client.lock_all(["mine/1", "theirs/1"]).acquire(),
            client.once("theirs/1", every=1).acquire(),
            client.election("theirs/1").campaign().acquire(),
            client.gate("theirs/1", 1),
            return_exceptions=True,
        )
        assert [type(result) for result in results] == [int] + [holdfast.Forbidden] * 8
        async with client.claim_any(["mine/a", "mine/b"]), client.claim_any(prefix="mine/") as order:
            await order.done()
        assert not await client.claim_any(prefix="mine/none/", ttl=0.3).acquire(timeout=0.2)


def test_marks_are_isolated_between_tenants(holdfast_cluster: LocalCluster) -> None:
    with holdfast.sync.connect() as one, fresh_tenant(holdfast_cluster), holdfast.sync.connect() as two:
        for client, token in ((one, 9), (two, 1)):
            assert client.try_any(prefix="o/") is None
            assert client.offer("o/1") == 1
            client.gate("g", token)
            client.once("job", every=3600).acquire().done()


def test_offers_that_fill_quota_can_still_be_claimed_and_finished(holdfast_cluster: LocalCluster) -> None:
    with fresh_tenant(holdfast_cluster, held=8), holdfast.sync.connect() as client:
        with pytest.raises(holdfast.QuotaExceeded) as refused:
            client.offer(*(f"{{o}}/{number}" for number in range(9)))
        assert not refused.value.definite
        done = 0
        while order := client.try_any(prefix="{o}/"):
            order.done()
            done += 1
        assert 4 < done <= 8  # more than the share that the group had at first


@pytest.mark.long
def test_single_call_can_offer_almost_the_whole_quota_of_the_free_plan(holdfast_cluster: LocalCluster) -> None:
    with fresh_tenant(holdfast_cluster, plan="free"), holdfast.sync.connect() as client:
        assert client.offer(*(f"o/{number}" for number in range(900))) == 900


async def test_claim_cancelled_before_sending_does_not_fail_its_batch() -> None:
    async with holdfast.connect() as client:
        held = await client.lock_all(f"held/{number}" for number in range(20)).acquire()
        # Each claim goes to a random group, so about half go to a group that does not own the prefix as a name.
        claims = [client.try_any(prefix="o/") for _ in range(40)]
        for claim in claims:
            claim.send(None)
    for claim in claims:
        claim.close()
    assert not held.held
    async with holdfast.connect() as client:
        assert [info.name async for info in client.list()] == []
