"""Tests that a caller's lease stays safe after a long wait with the maximum clock drift.

The router's clock runs 0.4 % fast, the caller's clock runs 0.4 % slow, and the group's clock is exact.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from random import Random
from typing import TypeVar

import pytest

from holdfast.core.client import ClientCore
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.messages import Refusal
from holdfast_common.protocol.tenants import PLANS, KeyRole, Principal
from holdfast_router.operations import Caller
from holdfast_router.operations.locks import LockOperations
from holdfast_router.operations.requests import Acquire, CreateSession, KeepSession
from holdfast_router.operations.resumable import HoldSecrets
from holdfast_router.operations.sessions.service import SessionOperations
from holdfast_router.operations.signed_text import TextSigner
from tests.sdk.service import TENANT
from tests.sdk.world import Peer, World, held
from tests.support.sampling import mostly_long

DRIFT = 0.004
WAIT_MS = 150_000
TURNS = 10
"""The number of event loop iterations that are enough for a woken task to continue."""

T = TypeVar("T")


class Router(Peer):
    """A simulated router that acts as a client of its own service."""

    def __init__(self, world: World) -> None:
        super().__init__(world, 1, 5000.0)
        self.core = ClientCore(self, self.clock, 5000.0, Random(1))
        self.core.sessions_verified = True
        signer = TextSigner("secret")
        self.locks_of = LockOperations(lambda _: self.core, lambda _: self.core, signer, HoldSecrets("secret"))
        self.sessions_of = SessionOperations(lambda _: self.core, signer, lambda _: PLANS["unlimited"].quotas)
        world.peers.append(self)
        self.connect()
        world.settle()

    def clock(self) -> float:
        return self.world.now_ms * (1 + DRIFT)

    def caller(self) -> Caller:
        return Caller(Principal(TENANT, "key", KeyRole.LOCKS), self.clock())

    async def step(self, ms: float) -> None:
        """Advance time like ``World.pass_time``, but run this router's timers on its own fast clock."""
        world = self.world
        world.now_ms += ms
        for group in world.leaders:
            world.run(group)
        for peer in world.peers:
            if peer.due_ms <= (self.clock() if peer is self else world.now_ms):
                peer.due_ms = float("inf")
                peer.core.advance()
        world.settle()
        for _ in range(TURNS):
            await asyncio.sleep(0)
        world.settle()

    async def answer(self, asked: Awaitable[T]) -> T:
        task = asyncio.ensure_future(asked)
        while not task.done():
            await self.step(1)
        return task.result()


@pytest.fixture
def world() -> World:
    return World()


@pytest.mark.parametrize("ttl_ms", mostly_long([1_000, 30_000]))
@pytest.mark.parametrize("in_session", [False, True])
async def test_grant_after_a_long_wait_reports_nearly_the_full_ttl_but_never_more_than_is_left(
    world: World, ttl_ms: int, in_session: bool
) -> None:
    router = Router(world)
    session = ""
    if in_session:
        session = (
            await router.answer(router.sessions_of.create(router.caller(), CreateSession(ttl_ms=ttl_ms)))
        ).session
    blocker = held(world.peer().lock("a", 10_000))
    asked = Acquire(name="a", ttl_ms=ttl_ms, wait_ms=300_000, session=session)
    sent_ms = kept_ms = world.now_ms
    waiting = asyncio.ensure_future(router.locks_of.acquire(router.caller(), asked))
    while world.now_ms < sent_ms + WAIT_MS:
        await router.step(100)
        if session and world.now_ms >= kept_ms + ttl_ms / 3:
            kept_ms = world.now_ms
            await router.answer(router.sessions_of.keep_alive(router.caller(), KeepSession(session=session)))
    blocker.release()
    grant = await router.answer(waiting)
    answered_ms = world.now_ms
    believed_until_ms = sent_ms + grant.expires_in_ms / (1 - DRIFT)
    assert believed_until_ms - answered_ms > 0.9 * ttl_ms
    group = router.core.group_of("a").number
    while world.held(group, "a", grant.token):
        await router.step(10)
    assert believed_until_ms <= world.now_ms


@pytest.mark.usefixtures("steady_clock")
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_grant_whose_top_up_hangs_keeps_its_deadline_or_is_released_by_a_cancellation(
    world: World, is_cancelled: bool
) -> None:
    router, blocker = Router(world), held(world.peer().lock("a"))
    waiting = asyncio.create_task(
        router.locks_of.acquire(router.caller(), Acquire(name="a", ttl_ms=1000, wait_ms=9000))
    )
    await router.step(1)
    await router.step(300)
    world.refuse = lambda _, kinds: Refusal(Code.UNAVAILABLE, "no") if Kind.RENEW in kinds else None
    blocker.release()
    await router.step(1)
    if is_cancelled:
        assert waiting.cancel()
        world.refuse = lambda _, kinds: None
        for _ in range(5):
            await router.step(100)
    else:
        assert 950 < (await waiting).expires_in_ms < 1000
    assert world.counts()["held"] == (not is_cancelled)


async def test_grant_after_short_wait_needs_no_extra_renewal(world: World) -> None:
    router = Router(world)
    world.log.clear()
    await router.answer(router.locks_of.acquire(router.caller(), Acquire(name="a", wait_ms=1_000)))
    assert [kind for kind in world.kinds() if kind != Kind.REGISTER] == [Kind.ACQUIRE]
