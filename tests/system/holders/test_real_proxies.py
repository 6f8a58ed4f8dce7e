"""Abandoned locks pass on over a real network with TLS, directly and behind the shipped HAProxy and nginx.

With ``-rP``, pytest shows the seconds until the next holder. ``inf`` means that the lock was still held at the end.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from pathlib import Path

import pytest

from tests.chaos import network
from tests.support.optional import HAPROXY, needs

from .case import LONG_TTL_S, NAME, WAIT_S, Case
from .checks import check_passes_on, seconds_until_grant
from .matrix import is_exempt
from .play import play
from .real_proxies import NetworkStage
from .scenarios import ABANDONED_TTL_S, Scenario, hold_before_rival
from .ways import WAYS, Trait, Way

TTL_S_MAX = 30
"""The longest TTL that the manual allows with the optional TCP timeouts."""
CLIENT_TIMEOUT_S = {"haproxy": 30, "nginx": 60}
ROUTER_TIMEOUT_S = 35
MARGIN_S = 5

KINDS = [
    way
    for way in WAYS
    if way is next(other for other in WAYS if other.row == way.row) and way.recipe in ("", "lock", "reused", "session")
]
"""One variant of each way. Recipes keep their locks like these."""
STREAMS = [way for way in KINDS if way.has(Trait.ROUTER_RENEWS)]
PROGRAMS = sorted({HAPROXY, "nginx", "sysctl", *(program for way in KINDS for program in way.needs)})

pytestmark = [pytest.mark.long, pytest.mark.timeout(400), needs(*PROGRAMS, network.missing)]
each_proxy = pytest.mark.parametrize("route", CLIENT_TIMEOUT_S)


@pytest.fixture
def run(route: str, build: Callable[[list[Way]], Path]) -> Callable[..., None]:
    def run(steps: Callable[[Case], Awaitable[None]], ways: list[Way], ttl_s: int, *, has_tcp_timeouts: bool) -> None:
        ways = [way for way in ways if route != "nginx" or uses_http_or_grpc(way)]
        stage = partial(NetworkStage, route=route, has_tcp_timeouts=has_tcp_timeouts)
        results = play(Scenario(steps.__name__, steps, frozenset({9}), ttl_s, is_fast=False), ways, build(ways), stage)
        failures = [f"{way}: {failure}" for way, failure in results.items() if failure]
        assert not failures, "\n\n".join(failures)

    return run


def uses_http_or_grpc(way: Way) -> bool:
    return not (way.has(Trait.SDK | Trait.POLLS) or way.id in ("cli", "steps"))


async def abandon(case: Case, fault: str, limit_s: float, *, must_pass_on: bool) -> float:
    """Cause a fault, and return the seconds until the next holder. Then free the lock in any case."""
    holder, rival = await hold_before_rival(case)
    if fault == "unreachable":
        await case.stage.together("the holders are cut off", case.stage.cut_off_holders)
    else:
        {"killed": holder.kill, "frozen": holder.freeze}[fault]()
    failed_at = time.monotonic()
    took_s = await seconds_until_grant(rival, failed_at, limit_s)
    print(f"{took_s:5.1f} s  {case.way.row}")
    if must_pass_on:
        await check_passes_on(rival, failed_at, limit_s)
    holder.kill()
    if fault == "unreachable":
        await case.stage.together("the holders' machine is back", case.stage.reconnect_holders)
    return took_s


@pytest.mark.parametrize("fault", ["killed", "frozen", "unreachable"])
@pytest.mark.parametrize("route", ["direct", *CLIENT_TIMEOUT_S])
def test_abandoned_lock_passes_on_within_twice_its_ttl(run, fault: str) -> None:
    async def steps(case: Case) -> None:
        is_covered = not is_exempt(f"holder_{fault}", case.way)
        await abandon(case, fault, (2 if is_covered else 4) * case.ttl_s, must_pass_on=is_covered)

    run(steps, KINDS, ABANDONED_TTL_S, has_tcp_timeouts=False)


@each_proxy
def test_default_settings_do_not_hang_up_for_an_unreachable_holder_with_a_long_ttl(run) -> None:
    async def steps(case: Case) -> None:
        assert await abandon(case, "unreachable", case.ttl_s, must_pass_on=False) == inf

    run(steps, [way for way in KINDS if way.has(Trait.HANG_UP)], LONG_TTL_S, has_tcp_timeouts=False)


@pytest.mark.parametrize("ttl_s", [ABANDONED_TTL_S, TTL_S_MAX])
@each_proxy
def test_tcp_timeouts_free_the_lock_of_an_unreachable_stream_without_an_overlap(run, route: str, ttl_s: int) -> None:
    async def steps(case: Case) -> None:
        await abandon(case, "unreachable", CLIENT_TIMEOUT_S[route] + 4 / 3 * case.ttl_s + MARGIN_S, must_pass_on=True)

    run(steps, STREAMS, ttl_s, has_tcp_timeouts=True)


@each_proxy
def test_tcp_timeouts_do_not_end_the_hold_of_a_blocked_program(run, route: str) -> None:
    async def steps(case: Case) -> None:
        assert await abandon(case, "frozen", CLIENT_TIMEOUT_S[route] + 2 * case.ttl_s, must_pass_on=False) == inf

    run(steps, STREAMS, ABANDONED_TTL_S, has_tcp_timeouts=True)


@each_proxy
def test_tcp_timeouts_end_a_wait_without_heartbeats_only_when_its_router_is_unreachable(run) -> None:
    async def steps(case: Case) -> None:
        await case.rival().granted()
        stage, request = case.stage, json.dumps({"name": NAME, "wait_ms": WAIT_S * 1000})
        curl = await asyncio.create_subprocess_exec(
            *stage.prefix, "curl", "-sf", "--cacert", stage.cluster.authority, "--oauth2-bearer", case.api_key,
            "--json", request, f"{stage.settings['HOLDFAST_HTTP_URL']}/v1/acquire",
        )  # fmt: skip
        await case.has_waiters(1)
        ending = asyncio.create_task(curl.wait())
        await asyncio.wait([ending], timeout=ROUTER_TIMEOUT_S + MARGIN_S)
        assert not ending.done(), "the proxy ended a wait at a healthy router"
        with stage.router_cut_off():
            await asyncio.wait([ending], timeout=ROUTER_TIMEOUT_S + MARGIN_S)
            assert ending.done(), "the proxy still waits for an unreachable router"

    run(steps, [way for way in KINDS if way.id == "http_renew"], ABANDONED_TTL_S, has_tcp_timeouts=True)
