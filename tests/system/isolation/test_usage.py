"""Usage, key usage, history, contention and marks are correct on every interface and visible only with permission."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import AsyncIterator
from typing import Any
from uuid import uuid4

import grpc
import httpx
import pytest

import holdfast
import holdfast.admin
from holdfast.errors import Forbidden, InvalidArgument, NotFound
from holdfast.v1 import admin_pb2 as pb
from holdfast.v1 import locks_pb2, locks_pb2_grpc
from holdfast_common.protocol.admin.requests import TenantMade
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Answers, Kind
from holdfast_common.protocol.limits import CLAIM_NAMES_MAX, CONTENDED_SHOWN_MAX, HISTORY_MAX
from holdfast_common.protocol.usage import TENANTS_PER_READ_MAX
from holdfast_router.sdk.requests import CLAIMED_NAMES_PER_OPERATION
from tests.router.grpc.calling import Api
from tests.router.service import OTHER_KEY, Sdk, Service
from tests.shard.machine.driver import Op, section
from tests.system.integration import running

HERE = "127.0.0.1"


class Shop:
    """A new tenant."""

    def __init__(
        self, service: Service, made: TenantMade, admin: holdfast.admin.Admin, http: httpx.AsyncClient
    ) -> None:
        self.service, self.admin, self.http = service, admin, http
        self.id, self.number, self.key, self.key_id = (
            made.tenant.id,
            made.tenant.number,
            made.api_key,
            made.tenant.keys[0].id,
        )
        self.url = f"holdfast://{service.address}"

    async def post(self, path: str, key: str = "", **body: object) -> Any:
        return (
            await self.http.post(f"/v1/{path}", json=body, headers={"Authorization": f"Bearer {key or self.key}"})
        ).json()

    async def rpc(self, name: str, /, **fields: object) -> Any:
        async with grpc.aio.insecure_channel(self.service.grpc) as channel:
            return await Api(channel, self.key).admin(name, getattr(pb, f"{name}Request")(**fields))

    async def frame(self, kind: Kind, name: str, key: str = "") -> Answers | int:
        """Send an operation over the frame stream. This costs two writes: a registration and the operation."""
        sdk = Sdk()
        await sdk.open(self.service, key=key or self.key)
        group = sdk.group_of(name, self.number)
        client = (await sdk.answers(group, section(0, 0, [Op(Kind.REGISTER)]))).tokens[0]
        return await sdk.request(group, section(client, 1, [Op(kind, 1, name, token=7, ttl=0)]))

    async def command(self, *arguments: str, code: int = 0) -> str:
        """Run a command with both the tenant's and the operator's key set, as under ``holdfast up``."""
        keys = {"HOLDFAST_API_KEY": self.key, "HOLDFAST_OPERATOR_KEY": self.service.operator_key}
        done = await asyncio.to_thread(
            running.holdfast, *arguments, environment={**os.environ, **keys, "HOLDFAST_URL": self.url}
        )
        assert done.returncode == code, done.stderr
        return done.stdout


@pytest.fixture
async def shop(service: Service) -> AsyncIterator[Shop]:
    url = f"holdfast://{service.address}"
    async with holdfast.admin.connect(url, service.operator_key) as operator:
        made = await operator.create_tenant(uuid4().hex, plan="unlimited", sessions=0)
    async with (
        holdfast.admin.connect(url, made.api_key) as admin,
        httpx.AsyncClient(base_url=f"http://{service.http}", timeout=30) as http,
    ):
        yield Shop(service, made, admin, http)


@pytest.fixture
async def contended(shop: Shop) -> AsyncIterator[Shop]:
    """``jobs/a`` was released once and broken once; now it has a holder, a waiter and a gate."""
    await shop.post("release", lock_id=(await shop.post("acquire", name="jobs/a"))["lock_id"])
    await shop.post("acquire", name="jobs/a")
    await shop.admin.break_lock("jobs/a", reason="[red]stuck", now=True)
    held = await shop.post("acquire", name="jobs/a", ttl_ms=60_000, metadata="host\x1b[2J")
    await shop.frame(Kind.MARK, "jobs/a")
    async with holdfast.connect(shop.url, shop.key) as client:
        waiting = asyncio.ensure_future(client.lock("jobs/a", wait=60).acquire())
        async with asyncio.timeout(20):
            while not (await shop.admin.lock("jobs/a")).waiters:
                pass
        yield shop
        await shop.post("release", lock_id=held["lock_id"])
        await waiting
        assert (await anext(shop.admin.usage())).handover.count == 1


async def test_key_usage_counts_every_interface_and_survives_revocation(shop: Shop) -> None:
    made = await shop.admin.create_key(name="worker", prefix="jobs/")
    key = made.api_key
    assert (await shop.admin.key_usage())[1].last_used_ms == 0
    await shop.post(
        "batch", key, operations=[{"op": op, "name": name} for op in ("acquire", "get") for name in ("jobs/a", "b")]
    )
    await shop.post("admin", key, type="tenant.show")
    await shop.post("admin", key, type="audit.list")
    assert await shop.frame(Kind.UNMARK, "jobs/a", key) == Code.FORBIDDEN
    async with grpc.aio.insecure_channel(shop.service.grpc) as channel:
        stub: Any = locks_pb2_grpc.LockServiceStub
        await stub(channel).Get(locks_pb2.GetRequest(name="jobs/a"), metadata=[("authorization", f"Bearer {key}")])
    await shop.admin.revoke_key(made.key.id)
    for used in ((await shop.admin.key_usage())[1], (await shop.rpc("ListKeyUsage")).keys[1]):
        assert (used.reads, used.writes, used.administration, used.refused, used.revoked) == (2, 2, 1, 4, True)
        assert [each.address for each in used.addresses] == [HERE]
    usage = await anext(shop.admin.usage())
    assert (usage.reads, usage.refusals["forbidden"]) == (2, 4)
    assert (await shop.command("key", "list", shop.id, "--revoked")).split()[-5:] == ["2", "2", "1", "4", HERE]


async def test_refusals_are_counted_by_quota(shop: Shop) -> None:
    assert (await shop.post("sessions"))["code"] == "quota-exceeded"
    async with holdfast.admin.connect(shop.url, shop.service.operator_key) as operator:
        await operator.set_tenant(shop.id, rate=1, burst=1)
        throttled = sum([(await shop.post("get", name="a")).get("status") == 429 for _ in range(10)])
        usage = {each.tenant: each async for each in operator.usage()}[shop.id]
    assert usage.refusals["rate"] == throttled == 10 - usage.reads > 0
    assert usage.refusals["sessions"] > 0


@pytest.mark.parametrize(
    ("quota", "limit", "beyond"),
    [("ttl_ms", 60_000, {"ttl_ms": 60_001}), ("metadata_bytes", 1, {"metadata": "ab"}), ("waiters_per_lock", 0, {})],
)
async def test_refusals_by_per_lock_limits_are_counted(
    shop: Shop, quota: str, limit: Any, beyond: dict[str, Any]
) -> None:
    await shop.post("acquire", name="a")
    async with holdfast.admin.connect(shop.url, shop.service.operator_key) as operator, asyncio.timeout(20):
        await operator.set_tenant(shop.id, **{quota: limit})
        # Until the group has the new quota.
        while (await shop.post("acquire", name="a", wait_ms=50, **beyond))["code"] != "quota-exceeded":
            pass
    assert (await anext(shop.admin.usage())).refusals[quota] == 1


async def test_every_interface_shows_holders_waiters_and_past_holders(contended: Shop) -> None:
    shop = contended
    found = await shop.admin.history("jobs/a")
    callers: list[Any] = [*found.lock.holders, *found.waiters, *found.past]
    assert [(each.key, each.key_name, each.address) for each in callers] == [(shop.key_id, "first", HERE)] * 4
    assert [(each.reason, each.text) for each in found.past] == [("forced", "[red]stuck"), ("released", "")]
    state = await shop.post("get", name="jobs/a")
    assert (state["holders"][0]["key"], state["marks"]) == (
        shop.key_id,
        [{"kind": "gate", "value": 7, "remaining_ms": 0}],
    )
    history = await shop.rpc("GetLockHistory", name="jobs/a", limit=1)
    assert [each.caller.key for each in (*history.lock.holders, *history.waiters, *history.past)] == [shop.key_id] * 3
    (top,) = (await shop.rpc("ListContendedLocks")).locks
    assert (top.lock.name, top.waits, top.lock.marks[0].value) == ("jobs/a", 1, 7)
    assert not (await shop.rpc("ListDeadlocks")).deadlocks
    (usage,) = (await shop.rpc("ListUsage")).tenants
    assert (usage.grants, usage.hold.count, usage.wait.p99.ToMilliseconds()) == (3, 2, 1)
    # The gate counts as a held lock.
    assert [(each.name, each.used) for each in usage.quotas[:3]] == [("held", 2), ("waiters", 1), ("sessions", 0)]


@pytest.mark.long
async def test_commands_for_history_top_usage_and_unmark_show_the_state_of_a_lock(contended: Shop) -> None:
    shop = contended
    history = await shop.command("locks", "history", "jobs/a")
    assert history.count(shop.key_id) == 4
    assert "forced: [red]stuck" in history
    assert "\x1b" not in history
    assert f"first {HERE} host" in await shop.command("top")
    assert json.loads(await shop.command("top", "other/", "--json"))["locks"] == []
    assert "released 1, forced 1" in await shop.command("usage", "--tenant", shop.id)
    assert (await shop.command("get", "jobs/a")).split()[-2:] == ["gate", "7"]
    await shop.command("locks", "unmark", "jobs/a")
    await shop.command("locks", "unmark", "jobs/a", code=1)
    # Scripts read the owner as the rest of the line.
    assert (await shop.command("get", "jobs/a")).split()[-1] == "host\ufffd[2J"
    assert json.loads(await shop.command("get", "jobs/a", "--json"))[0]["holders"][0]["key"] == shop.key_id


async def test_other_tenant_sees_no_history_or_usage(contended: Shop) -> None:
    shop = contended
    async with holdfast.admin.connect(shop.url, OTHER_KEY) as other:
        found = await other.history("jobs/a")
        assert not any(
            (found.lock.holders, found.lock.marks, found.waiters, found.past, (await other.contended()).locks)
        )
        assert [(each.tenant, each.grants) async for each in other.usage()] == [("tenant2", 0)]
        for asked in (
            other.history("jobs/a", shop.id),
            other.contended(shop.id),
            other.key_usage(shop.id),
            other.unmark("jobs/a", shop.id),
            other.unmark("jobs/a"),
            anext(other.usage(shop.id)),
        ):
            with pytest.raises(NotFound):
                await asked


async def test_history_and_usage_respect_key_roles_and_prefixes(contended: Shop) -> None:
    shop = contended
    reader = await shop.admin.create_key(role="read", prefix="jobs/")
    mail = [await shop.admin.create_key(role="admin", prefix=prefix) for prefix in ("mail/", "mail/out/")]
    async with (
        holdfast.admin.connect(shop.url, reader.api_key) as reads,
        holdfast.admin.connect(shop.url, mail[0].api_key) as mails,
    ):
        assert (await reads.history("jobs/a")).past
        assert (await reads.contended(prefix="jobs/")).locks
        assert not (await mails.contended(prefix="mail/")).locks
        assert [each.key for each in await reads.key_usage()] == [reader.key.id]
        assert [each.key for each in await mails.key_usage()] == [each.key.id for each in mail]
        for asked in (
            reads.unmark("jobs/a"),
            mails.unmark("jobs/a"),
            mails.history("jobs/a"),
            mails.contended(),
            anext(mails.usage()),
        ):
            with pytest.raises(Forbidden):
                await asked


async def test_removing_marks_is_idempotent_and_is_audited_over_the_frame_stream_too(contended: Shop) -> None:
    shop = contended
    await shop.frame(Kind.UNMARK, "jobs/a")
    assert not (await shop.admin.lock("jobs/a")).marks
    for left in (0, 1):
        await shop.frame(Kind.MARK, "jobs/a")
        await shop.rpc("UnmarkLock", name="jobs/a", request_id="the same")
        assert len((await shop.admin.lock("jobs/a")).marks) == left
    assert [each["before"]["gate"] async for each in shop.admin.audit(action="lock.unmark") if each["before"]] == [
        "7"
    ] * 2


async def test_checkpoint_is_deleted_over_grpc_and_only_by_an_administrator(shop: Shop) -> None:
    lock_id = (await shop.post("acquire", name="cursor"))["lock_id"]
    await shop.post("checkpoint", lock_id=lock_id, sequence=1, data="1700")
    await shop.post("release", lock_id=lock_id)
    worker = await shop.admin.create_key(role="locks")
    async with holdfast.admin.connect(shop.url, worker.api_key) as works:
        with pytest.raises(Forbidden):
            await works.unmark("cursor", checkpoint=True)
    assert (await shop.admin.lock("cursor")).checkpoint.data == "1700"
    await shop.rpc("UnmarkLock", name="cursor", checkpoint=True)
    assert (await shop.admin.lock("cursor")).checkpoint is None


async def test_requests_beyond_size_limits_are_rejected(shop: Shop) -> None:
    for most, body in (
        (HISTORY_MAX, {"type": "lock.history", "name": "a"}),
        (CONTENDED_SHOWN_MAX, {"type": "lock.contended"}),
        (TENANTS_PER_READ_MAX, {"type": "usage.list"}),
    ):
        assert "result" in await shop.post("admin", limit=most, **body)
        assert f"between 1 and {most}" in (await shop.post("admin", limit=most + 1, **body))["detail"]
    with pytest.raises(InvalidArgument):
        await shop.admin.contended(prefix="x" * 10_000)


async def test_request_ids_do_not_reveal_request_count(shop: Shop) -> None:
    first, second = [int((await shop.http.get("/healthz")).headers["x-request-id"], 16) for _ in range(2)]
    assert abs(second - first) > 1_000_000


async def test_claim_is_charged_by_number_of_names(shop: Shop) -> None:
    async with holdfast.admin.connect(shop.url, shop.service.operator_key) as operator:
        await operator.set_tenant(shop.id, rate=1, burst=10_000)
    names, claims = [f"{{pool}}/{number}" for number in range(CLAIM_NAMES_MAX)], 20
    async with holdfast.connect(shop.url, shop.key) as client:
        for _ in range(claims):
            assert await client.try_any(names)
        answer = await shop.http.get("/v1/locks/a", headers={"Authorization": f"Bearer {shop.key}"})
    (left,) = re.findall(r";r=(\d+)", answer.headers["ratelimit"])
    assert 10_000 - int(left) == pytest.approx(claims * (1 + CLAIM_NAMES_MAX // CLAIMED_NAMES_PER_OPERATION), abs=60)
