"""One wrong machine does not move the time by which API keys expire, and a late message makes no clock wrong."""

from __future__ import annotations

import time

import pytest

from holdfast_common.protocol.messages import MetaHeartbeat
from holdfast_router.meta.key_expiry import ClusterClock
from holdfast_shard.node.environment import Clocks


@pytest.mark.parametrize("machines", [2, 3])
def test_router_ignores_its_clock_that_is_set_back_on_a_followers_machine(machines: int) -> None:
    right_s = time.time() + 7200
    leader = Clocks(lambda: right_s, lambda: 0.0)
    leader.own_address = "10.0.0.1:8421"
    for node in range(2, machines + 1):
        leader.record_peer_time(node, int(1000 * right_s), f"10.0.0.{node}:8421")
    for node in range(2, machines + 1):
        leader.record_measurement(node, time.time() if node == 2 else right_s)
    router = ClusterClock(lambda: 0.0)
    router.follow(MetaHeartbeat(1, 1, *leader.heartbeat_times_ms()))
    assert router.now_ms() == pytest.approx(1000 * right_s, abs=2)


def test_handshake_that_is_read_late_does_not_make_the_clock_wrong() -> None:
    thawed = Clocks(lambda: 1000.0, lambda: 0.0)
    thawed.own_address = "10.0.0.1:8421"
    for node in (2, 3):
        thawed.record_peer_time(node, 980_000, f"10.0.0.{node}:8421")
    assert thawed.ahead_s() == 0

    for node in (2, 3):
        thawed.record_measurement(node, 980.0)
    assert thawed.ahead_s() == 20
