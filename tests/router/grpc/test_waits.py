"""Waits that would last until the deadline of their call."""

from __future__ import annotations

import time
from datetime import timedelta
from types import SimpleNamespace

import grpc
import pytest

from holdfast.v1 import locks_pb2 as pb
from holdfast.v1 import recipes_pb2 as rpb
from holdfast_router.grpc.waits import shorten_waits
from tests.router.grpc.calling import refused

MINUTE = timedelta(minutes=1)


@pytest.mark.parametrize("kind", [pb.AcquireRequest, rpb.OnceRequest, rpb.ClaimRequest, rpb.CampaignRequest])
@pytest.mark.parametrize(
    ("wait_s", "remaining_s", "queued_ms"),
    [(60, 1, 900), (60, 10, 9750), (10, 10, 9750), (5, 10, 5000), (5, float("inf"), 5000), (301, 10, 301_000)],
)
async def test_valid_wait_ends_a_margin_before_the_deadline(kind, wait_s, remaining_s, queued_ms):
    message = kind(wait=timedelta(seconds=wait_s))
    shorten_waits(message, SimpleNamespace(remaining_s=lambda: remaining_s))
    assert message.wait.ToMilliseconds() == queued_ms


async def test_shortened_wait_gets_a_free_lock_and_otherwise_fails_at_its_deadline(api):
    await api.acquire("shortened", wait=MINUTE)
    started = time.monotonic()
    refusal = await refused(api.locks("Acquire", pb.AcquireRequest(name="shortened", wait=MINUTE), timeout=1))
    assert (refusal.status, refusal.details) == (grpc.StatusCode.DEADLINE_EXCEEDED, {})
    assert time.monotonic() - started >= 0.99


async def test_batch_that_waits_until_its_deadline_keeps_none_of_its_grants(api):
    await api.acquire("batch/held")
    acquires = [pb.AcquireRequest(name=name, ttl=MINUTE, wait=MINUTE) for name in ("batch/free", "batch/held")]
    batch = pb.BatchRequest(operations=[pb.BatchOperation(acquire=each) for each in acquires])
    assert (await refused(api.locks("Batch", batch, timeout=1))).status == grpc.StatusCode.DEADLINE_EXCEEDED
    assert (await api.acquire("batch/free", wait=MINUTE)).token
