"""Tests that a raised rate takes effect at once, although the tenant has a debt and retries are booked."""

from __future__ import annotations

import pytest

from holdfast_common.protocol.errors import Throttled
from holdfast_router.admission.large_reads import LargeReads
from holdfast_router.admission.limiter import AdminLimiter
from tests.router.admission.bucket_model import Server
from tests.router.admission.clock import Clock
from tests.router.admission.quotas import quotas
from tests.router.admission.test_rate_tokens import Router
from tests.router.admission.test_sharing import World

LOW, HIGH = quotas(1, 200), quotas(10_000, 20_000)


def indebted(routers: int) -> World:
    world = World(routers, LOW.rate, LOW.burst)
    assert world.routers[0].send(2 * LOW.burst) is None
    world.run(1.0)
    for router in world.routers:
        router.send(50)
        assert router.send(50).retry_after_s > 5
    return world


@pytest.mark.parametrize("routers", [1, 3])
def test_first_request_after_a_raise_finds_the_debt_repaid(routers: int) -> None:
    world = indebted(routers)
    world.quotas[1] = HIGH
    world.run(0.501)  # The routers have just sent their regular reports.
    assert [router.send() for router in world.routers] == [None] * routers


@pytest.mark.parametrize("routers", [1, 3])
def test_retry_delay_after_a_raise_follows_the_new_rate(routers: int) -> None:
    world = indebted(routers)
    world.quotas[1] = HIGH
    world.routers[0].send(HIGH.rate)
    denials = [world.routers[0].send(1000) for _ in range(2)]
    assert 0 < denials[-1].retry_after_s < 2


def test_lowered_rate_keeps_the_debt() -> None:
    world = World(1, 100, 200)
    assert world.routers[0].send(400) is None
    world.quotas[1] = LOW
    assert world.routers[0].send().retry_after_s == pytest.approx(201)


def test_raise_repays_a_debt_in_redis() -> None:
    router = Router(Server(Clock()))
    for _ in range(3):
        router.ask(400, given=LOW)
        router.call()
    assert router.denied[-1].retry_after_s > 200
    router.server.clock.now += 0.1
    router.ask(1, given=HIGH)
    router.call()
    assert router.admitted == 401


def test_raise_ends_the_wait_for_large_reads() -> None:
    reads = LargeReads()
    reads.charge(1, LOW, 5 << 20, 0.0)
    assert reads.refusal(1, LOW, 1.0) is not None
    assert reads.refusal(1, HIGH, 1.5) is None


def test_raise_ends_the_wait_for_administrative_requests() -> None:
    clock, given = Clock(), {1: LOW}
    limiter = AdminLimiter(given, clock)
    for _ in range(40):
        limiter.charge(1)
    with pytest.raises(Throttled):
        limiter.check(1)
    given[1] = HIGH
    clock.now += 0.5
    limiter.check(1)
