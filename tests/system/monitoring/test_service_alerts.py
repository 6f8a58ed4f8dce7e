"""Alerts about leaders, quorums and routers fire during their faults and resolve afterwards."""

from __future__ import annotations

import os
import signal
import time

import psutil
import pytest

from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.sources import ROOT

from .watched import PATIENCE_S, WatchedCluster, eventually

pytestmark = [pytest.mark.long, pytest.mark.timeout(600), needs("prometheus", "redis-server")]


def test_alerts_fire_for_lost_leader_and_frequent_elections(cluster: WatchedCluster) -> None:
    def lose_another() -> bool:
        leader = cluster.leaders()[1]
        with cluster.cut_off(leader):
            eventually(lambda: cluster.leaders()[1] == leader)
        return not cluster.firing("HoldfastFrequentElections", group=1)

    with cluster.expecting("HoldfastLeaderLost", "HoldfastFrequentElections"):
        with cluster.killed(cluster.leaders()[1]):
            cluster.fires("HoldfastLeaderLost", group=1)
        eventually(lose_another)


def test_alerts_fire_when_quorum_is_lost(cluster: WatchedCluster) -> None:
    alerts = ("HoldfastNoQuorum", "HoldfastNoLeader", "HoldfastRouterNotAdmitting", "HoldfastTargetDown")
    with cluster.expecting(*alerts), cluster.killed(1, 2):
        cluster.fires(*alerts)
        cluster.status_says(1, "node 1 at", "node 2 at", "group 1 has no ready leader")
        assert cluster.get(f"{cluster.http_url}/healthz").status_code == 200
        assert cluster.get(f"{cluster.http_url}/readyz").status_code == 503
    cluster.status_says(0)
    eventually(lambda: cluster.get(f"{cluster.http_url}/readyz?whole=1").is_error)


def test_alert_fires_for_router_that_is_short_of_cpu(cluster: WatchedCluster) -> None:
    switch = cluster.root / "busy router"
    with pytest.MonkeyPatch.context() as patch:
        arguments = [f"{__package__}.busy_router", str(switch), *cluster.router.arguments]
        patch.setattr(cluster.router, "arguments", arguments)
        patch.chdir(ROOT)
        cluster.restart_router()
    with cluster.expecting("HoldfastRouterShortOfCpu", "HoldfastOverloaded"):
        switch.touch()
        cluster.fires("HoldfastRouterShortOfCpu")
        cluster.fires("HoldfastOverloaded", server="router")
        cluster.status_says(0, "is short of CPU", "so add routers", "rejects new work because it is short of CPU time")
        switch.unlink()


def test_router_service_is_one_target_and_alerts_name_its_hung_or_crashing_process(cluster: WatchedCluster) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster.router, "arguments", [*cluster.router.arguments, "--processes=2"])
        cluster.restart_router()
    eventually(lambda: len(cluster.query("holdfast_process_up == 1")) != 2)
    assert len(cluster.query('up{job="holdfast-router"}')) == 1
    (pid,) = wait_until(
        lambda: [each.pid for each in cluster.status(PATIENCE_S).routers if "#2" in each.name and each.reported],
        "the status of process 2",
        PATIENCE_S,
    )
    with cluster.expecting("HoldfastProcessDown"):
        os.kill(pid, signal.SIGSTOP)
        cluster.fires("HoldfastProcessDown", process=2)
        os.kill(pid, signal.SIGKILL)
    started = 'process_start_time_seconds{process="2"}'
    while not cluster.firing("HoldfastProcessRestarting", process=2):
        last_start = wait_until(lambda: cluster.query(started), "a scrape", PATIENCE_S)[0]["value"][1]
        max(psutil.Process(cluster.router.pid).children(), key=psutil.Process.create_time).kill()
        eventually(lambda last_start=last_start: not cluster.query(f"{started} > {last_start}"))
    assert not cluster.firing("HoldfastProcessRestarting", process=1)
    cluster.router.signal(signal.SIGTERM)
    assert cluster.router.wait(time.monotonic() + PATIENCE_S) == 0
    cluster.restart_router()
