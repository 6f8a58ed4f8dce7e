"""A lock that is lost in a real outage says so, and that of a crashed holder does not."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from pathlib import Path
from typing import Any

import grpc
import pytest

from holdfast.cluster import LocalCluster, Shape
from holdfast.v1 import admin_pb2 as pb
from holdfast_router.history.events import SILENT_MS
from tests.router.grpc.calling import Api
from tests.support.history import WITH_HISTORY, await_records, console_get
from tests.support.polling import wait_until
from tests.system.integration import running
from tests.system.integration.history.test_records import acquire

pytestmark = pytest.mark.long

TTL_MS = 6000


def loss_of(cluster: LocalCluster, name: str) -> Any:
    return await_records(cluster, "lock.lost", 1, name=name)[0]


def crash_a_holder(cluster: LocalCluster, name: str) -> None:
    wait_until(lambda: acquire(cluster, name, ttl_ms=1000).is_success, "a grant", 60)
    assert loss_of(cluster, name)["outage"] is None


def hold_through_an_outage(cluster: LocalCluster) -> float:
    """Take the lock ``cut off`` once the cluster is being observed, and return the time in Unix milliseconds."""
    crash_a_holder(cluster, "before")
    acquire(cluster, "cut off", ttl_ms=TTL_MS).raise_for_status()
    return 1000 * time.time()


async def test_loss_in_an_outage_of_everything_names_it_in_every_interface(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, shape=Shape(1, 2, 1), **WITH_HISTORY) as cluster:
        stopped_ms = hold_through_an_outage(cluster)
    await asyncio.sleep(TTL_MS / 1000)
    with LocalCluster(tmp_path, **WITH_HISTORY) as cluster:
        crash_a_holder(cluster, "after")
        loss = loss_of(cluster, "cut off")
        outage = loss["outage"]
        assert (loss["reason"], loss["detail"], outage["cause"]) == ("expired", "", "service")
        assert abs(outage["from_ms"] - stopped_ms) < TTL_MS < loss["at_ms"] - stopped_ms
        assert loss_of(cluster, "before")["outage"] is None
        assert console_get(cluster, "losses", name="cut off").json()["records"] == [loss]
        async with grpc.aio.insecure_channel(cluster.grpc_address) as channel:
            page = await Api(channel, cluster.api_key).admin("ListLosses", pb.ListLossesRequest(name="cut off"))
        assert page.records[0].outage == pb.Outage(**outage)
        shown = running.holdfast("locks", "lost", environment=os.environ | cluster.environment).stdout
        assert ["cut off" in line for line in shown.splitlines() if "the service was down from 2" in line] == [True]


def test_loss_while_the_only_router_hangs_names_the_outage() -> None:
    with LocalCluster(shape=Shape(1, 1, 1), **WITH_HISTORY) as cluster:
        hold_through_an_outage(cluster)
        os.kill(cluster.router.pid, signal.SIGSTOP)
        try:
            time.sleep(SILENT_MS / 1000 + 3)
        finally:
            os.kill(cluster.router.pid, signal.SIGCONT)
        crash_a_holder(cluster, "after")
        assert loss_of(cluster, "cut off")["outage"]["cause"] == "service"


@pytest.mark.parametrize(("cause", "shape"), [("service", Shape(1, 1, 1)), ("group", Shape(3, 1, 3))])
def test_loss_in_an_outage_of_the_routers_or_of_its_group_names_it(cause: str, shape: Shape) -> None:
    with LocalCluster(shape=shape, **WITH_HISTORY) as cluster:
        hold_through_an_outage(cluster)
        for server in [cluster.router] if cause == "service" else [cluster.nodes[1], cluster.nodes[2]]:
            server.kill()
        time.sleep(TTL_MS / 1000 + 4)  # The observed part of the outage must exceed the TTL, on a busy machine too.
        if cause == "service":
            cluster.restart_router()
        else:
            cluster.restart(1)
        crash_a_holder(cluster, "after")
        assert loss_of(cluster, "cut off")["outage"]["cause"] == cause
