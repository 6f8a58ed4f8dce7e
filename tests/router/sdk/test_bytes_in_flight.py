"""Tests that the requests in flight on a connection are limited in bytes, and that each one frees its bytes."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import msgspec
import pytest

from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, encode
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.messages import Msg, Refusal, Request, SlotTable
from holdfast_common.protocol.tenants import KeyRole, Principal
from holdfast_router.dispatch.records import Outcome, PendingBatch
from holdfast_router.sdk.connection import OUTSTANDING_BYTES_MAX, ClientConnection
from holdfast_router.sdk.requests import Requests
from tests.shard.machine.driver import Op, section

GROUP, TENANT = 1, 2
BUSY = Refusal(Code.OVERLOADED, "too busy", 0)
BODY = encode(Request(60_000, msgspec.Raw(encode(section(9, 1, [Op(Kind.ACQUIRE, 1, "n" * 500)] * 1000)))))
FITTING = (OUTSTANDING_BYTES_MAX - 1) // len(BODY)


class Router:
    """The real request path and one connection, in front of a group that responds only when the test says so."""

    def __init__(self) -> None:
        self.submitted: list[PendingBatch] = []
        self.queue = MagicMock(**{"refusal.return_value": None})
        self.group = MagicMock(group=GROUP, is_stalled=False, send_queues={Msg.OPS: self.queue}, refusals=Counter())
        self.group.refuse_stalled.return_value = BUSY
        self.limiter = MagicMock(**{"ask.return_value": None})
        tenants = {TENANT: SimpleNamespace(number=TENANT, weight=1)}
        directory: Any = SimpleNamespace(group_pools={GROUP: 0}, quotas={}, tenants=tenants, fresh_until=float("inf"))
        groups = MagicMock(of_locks={GROUP: self.group}, submit=lambda group, batch, **_: self.submitted.append(batch))
        self.requests = Requests(
            directory, self.limiter, MagicMock(), MagicMock(), groups, MagicMock(), MagicMock(), MagicMock()
        )
        self.requests.set_table(SlotTable(1, GROUP.to_bytes(2, "little") * SLOTS))
        self.caller = ClientConnection(MagicMock(paused=False, closed=False))
        self.caller.set_principal(Principal(TENANT, "key", KeyRole.LOCKS))

    def receive(self, count: int, body: bytes = BODY) -> None:
        for number in range(count):
            self.requests.on_batch(self.caller, Msg.OPS, GROUP, number, body)

    def complete(self, count: int) -> None:
        for _ in range(count):
            self.requests.deliver(GROUP, Outcome(self.submitted.pop(), None, BUSY))


async def test_reading_pauses_at_the_limit_on_bytes_until_half_of_them_have_completed() -> None:
    router = Router()
    router.receive(FITTING)
    assert not router.caller.paused
    router.receive(1)
    router.complete(FITTING // 2 - 1)
    assert router.caller.paused
    router.complete(3)
    assert not router.caller.paused
    router.complete(len(router.submitted))
    assert router.caller.outstanding_bytes == 0


async def test_large_batches_for_a_stalled_group_are_rejected_before_they_pause_the_connection() -> None:
    router = Router()
    router.group.is_stalled = True
    router.receive(FITTING + 1)
    assert (len(router.submitted), router.caller.paused) == (FITTING // 2, False)


@pytest.mark.parametrize("cause", ["queue", "permissions"])
async def test_rejected_batch_frees_its_bytes(cause: str) -> None:
    router = Router()
    if cause == "queue":
        router.queue.refusal.return_value = BUSY
    else:
        router.caller.set_principal(Principal(TENANT, "key", KeyRole.READ))
    router.receive(2)
    assert (router.submitted, router.caller.outstanding_bytes) == ([], 0)
