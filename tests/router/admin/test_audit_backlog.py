"""Tests the limit on batches that wait at one router for their audit record to be written."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest

from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.messages import Msg
from holdfast_common.protocol.stream import Connection
from holdfast_common.protocol.tenants import KeyRole, Principal
from holdfast_router.admin import audit
from holdfast_router.admin.audit import Auditor
from holdfast_router.dispatch.records import Outcome, PendingBatch
from holdfast_router.meta.directory import Directory
from holdfast_router.peers import Peers
from holdfast_router.sdk.connection import ClientConnection
from tests.router.heartbeats import heartbeat
from tests.shard.machine.driver import Op, section
from tests.support.tenants import meta_of


class Router:
    """An auditor whose groups never respond."""

    def __init__(self) -> None:
        directory = Directory(lambda: 0.0)
        directory.apply_record(meta_of())
        directory.on_beat(heartbeat())
        self.submitted: list[int] = []
        self.told: asyncio.Queue[Outcome] = asyncio.Queue()
        self.auditor = Auditor(
            directory,
            submit=lambda group, batch: self.submitted.append(group),
            deliver=lambda group, outcome: self.told.put_nowait(outcome),
            random_bytes=bytes,
            snapshots=cast(Any, None),
            upgrade=cast(Any, None),
            roles=list,
            deadlocks=cast(Any, None),
            peers=Peers("router"),
            handovers=cast(Any, None),
            shape=cast(Any, None),
            require_no_old_clients=cast(Any, None),
            health=cast(Any, None),
        )
        self._caller = ClientConnection(Connection(lambda c, k, g, r, body: None, lambda c, e: None))
        self._caller.principal = Principal(1, "key", KeyRole.ADMIN)

    def breaks(self, wait_s: float) -> PendingBatch:
        """Submit a batch in which an administrator breaks a lock."""
        batch = PendingBatch(self._caller, 1, Msg.OPS, b"", 0.0, tenant=1)
        self.auditor.submit_audited(self._caller, 0, batch, section(1, 1, [Op(Kind.FORCE, name="a")]), wait_s)
        return batch

    async def next_told(self) -> tuple[PendingBatch, int]:
        async with asyncio.timeout(10):
            outcome = await self.told.get()
        assert outcome.refusal is not None
        return outcome.batch, outcome.refusal.code


async def test_audited_batches_above_the_limit_are_rejected_until_an_earlier_one_completes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(audit, "TASKS_MAX", 2)
    router = Router()
    _, short = router.breaks(60.0), router.breaks(0.05)
    beyond = router.breaks(60.0)
    assert await router.next_told() == (beyond, Code.OVERLOADED)
    assert await router.next_told() == (short, Code.UNAVAILABLE)
    await asyncio.sleep(0)
    before = len(router.submitted)
    router.breaks(60.0)
    async with asyncio.timeout(10):
        while len(router.submitted) == before:
            await asyncio.sleep(0)
    assert router.told.empty()
    await router.auditor.close()
