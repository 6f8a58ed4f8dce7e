"""The loads that the benchmark can send, and those that it publishes."""

from __future__ import annotations

import argparse
import enum
import re
from typing import NamedTuple

from holdfast.cluster import Shape
from loadtests.harness.leaders import DEPLOY_GROUPS

ROUTERS = 3
ONE_GROUP, DEPLOYED = Shape(groups=1), Shape(groups=DEPLOY_GROUPS)
"""The measured clusters. One group separates a leader's cost from a follower's. The other is Deploy's."""


class Interface(enum.StrEnum):
    SDK = "sdk"
    AGENT = "agent"
    HTTP = "http"
    REDIS = "redis"


class Case(NamedTuple):
    """A load.

    Attributes:
        at_once: The operations of one call. The SDK's protocol sends them in one batch for each of their groups.
        has_waiters: Whether locks are handed over so often that the routers delay no write.
        routers: The number of routers that the clients use.
        is_split: Whether each operation of a call has its own batch. The nodes then get large entries of single
            operations, as they do from more clients and routers than one machine can run.
    """

    operations_per_s: int
    at_once: int = 1
    has_waiters: bool = True
    interface: Interface = Interface.SDK
    routers: int = ROUTERS
    is_split: bool = False


PUBLISHED = {
    ONE_GROUP: [
        *(Case(rate, 10) for rate in (12_000, 4_000)),
        Case(8_000, 10, routers=1),
        *(Case(4_000, 100, routers=1, is_split=is_split) for is_split in (False, True)),
        Case(4_000, 10, has_waiters=False),
        *(Case(rate) for rate in (3_000, 2_000, 1_000, 250)),
        Case(3_000, routers=1),
        Case(2_000, interface=Interface.AGENT, routers=1),
        Case(800, interface=Interface.HTTP, routers=1),
        Case(1_000, interface=Interface.REDIS, routers=1),
    ],
    DEPLOYED: [
        Case(30_000, 1024, routers=1),
        Case(20_000, 128, routers=1),
        *(Case(rate, 10) for rate in (3_000, 1_000)),
        *(Case(rate) for rate in (1_500, 400)),
    ],
}
SYNTAX = "RATE:AT_ONCE[:waiters][:agent|http|redis][:ROUTERS][:split]"
_CASE = re.compile(rf"([1-9]\d*):([1-9]\d{{0,3}})(:waiters)?(?::(agent|http|redis))?(?::([1-{ROUTERS}]))?(:split)?")


def parse_case(text: str) -> Case:
    if not (found := _CASE.fullmatch(text)):
        raise argparse.ArgumentTypeError(f"a load must be {SYNTAX} with at most {ROUTERS} routers, got {text}")
    interface = Interface(found[4] or Interface.SDK)
    routers = int(found[5] or 1)
    if interface is not Interface.SDK and found[2] != "1":
        raise argparse.ArgumentTypeError(f"AT_ONCE must be 1 for {interface}, got {text}")
    if interface is Interface.AGENT and routers != 1:
        raise argparse.ArgumentTypeError(f"ROUTERS must be 1 for an agent, got {text}")
    return Case(int(found[1]), int(found[2]), bool(found[3]), interface, routers, bool(found[6]))
