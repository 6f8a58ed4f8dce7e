"""A server, agent or SDK that meets a release without the serving level says so, and names the step to take."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing

import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.agent import AgentProcess
from tests.support.polling import wait_until

from .checkout import RELEASE_0_8, check_out, environment_of
from .mixed_cluster import Servers

pytestmark = pytest.mark.long

TODAY = dict(os.environ)
NODES = ("node-1", "node-2", "node-3")
PROGRAM = """
import holdfast, holdfast.sync
try:
    with holdfast.sync.connect(timeout=20) as client, client.lock("a"):
        print("granted")
except holdfast.HoldfastError as error:
    print(f"{type(error).__name__}: {error}")
"""

needs_agent = pytest.mark.skipif(sys.platform != "linux", reason="the agent needs Linux")


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return environment_of(check_out(RELEASE_0_8, tmp_path_factory.mktemp("released")))


@pytest.fixture
def servers(old, tmp_path):
    with closing(Servers(tmp_path, old)) as servers:
        yield servers


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


def outcome_of_lock(environment):
    return subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, text=True, timeout=60)


def await_logged(servers, name, text):
    wait_until(lambda: text in servers.log_of(name), f"{name} to log {text!r}", 60)


def test_old_nodes_are_reported_by_a_router_and_by_the_status(servers, old):
    for name in NODES:
        servers.start(name, old)
    servers.start("router-1", TODAY)
    await_logged(servers, "router-1", "--raise-level")
    done = servers.run("status")
    assert done.returncode != 0
    assert "--raise-level" in done.stdout + done.stderr


def test_old_node_and_old_router_are_refused_by_raised_nodes(servers, old):
    for name in NODES[:2]:
        servers.start(name, TODAY, "--raise-level")
    for name in ("node-3", "router-1"):
        servers.start(name, old)
    await_logged(servers, "node-1", "to this node's release")
    await_logged(servers, "router-1", "upgrade the caller to this node's release")


def test_sdk_refuses_an_old_cluster(servers, old):
    for name in (*NODES, "router-1"):
        servers.start(name, old)
    wait_until(servers.is_well, "the old release to serve", 60)
    outcome = outcome_of_lock(TODAY | servers.environment)
    assert outcome.startswith("VersionMismatch: ")
    assert "upgrade" in outcome


def test_old_sdk_is_refused_by_a_router(cluster, old):
    outcome = outcome_of_lock(old | cluster.environment)
    assert outcome.startswith("VersionMismatch: ")
    assert "install the same release" in outcome


@needs_agent
@pytest.mark.parametrize("outdated", ["sdk", "agent"])
def test_program_behind_an_agent_learns_what_is_too_old(cluster, old, short_path, outdated):
    sdk, agents = (old, TODAY) if outdated == "sdk" else (TODAY, old)
    agent = AgentProcess(short_path / "agent.sock", env=agents | cluster.environment)
    agent.spawn()
    try:
        agent.wait_until_ready()
        outcome = outcome_of_lock(sdk | cluster.environment | {"HOLDFAST_URL": agent.url})
    finally:
        agent.stop()
    assert outcome.startswith("VersionMismatch: "), outcome
    assert "too old" in outcome
