"""Tests for the per-tenant limit on request bodies that are still being received."""

from __future__ import annotations

import asyncio

from holdfast_router.http import arriving
from tests.router.routers import OTHER

BODY = b'{"name": "padded"}'.ljust(30_000)


async def test_unfinished_bodies_above_the_limit_are_refused_for_their_tenant_only(dial, monkeypatch):
    monkeypatch.setattr(arriving, "TENANT_BYTES_MAX", 2 * len(BODY))
    other, callers = await dial(), [await dial() for _ in range(3)]
    other.say(other.post("/v1/get", BODY, Authorization=f"Bearer {OTHER}")[:-1])
    for caller in callers:
        caller.say(caller.post("/v1/get", BODY)[:-1])
    answers = [asyncio.create_task(caller.answer()) for caller in callers]
    await asyncio.wait(answers, return_when=asyncio.FIRST_COMPLETED)
    for caller in (other, *callers):
        caller.say(" ")
    assert sorted(status for status, _, _ in await asyncio.gather(*answers)) == [200, 200, 503]
    assert (await other.answer())[0] == 200
