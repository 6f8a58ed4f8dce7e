"""A server, agent or SDK that meets a release that is too old for it says so, and names the step to take."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing

import pytest

import holdfast.sync
from holdfast.cluster import LocalCluster, Shape
from holdfast_common.protocol.levels import SERVING_LEVEL
from tests.support.agent import AgentProcess
from tests.support.polling import wait_until

from .checkout import LAST_RELEASE, RELEASE_0_11, check_out, environment_of
from .mixed_cluster import Servers
from .samples import files_in

pytestmark = pytest.mark.long

RELEASE_0_8 = "825c0a0c"
"""The newest release whose SDK and agent are refused. Their handshake shows neither a release nor a level."""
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
HOLDER = """
import os, holdfast.sync
print(holdfast.sync.connect(timeout=20).lock("kept", ttl=600).acquire().token, flush=True)
os._exit(0)
"""
"""A script that leaves a held lock behind, and prints its token."""

needs_agent = pytest.mark.skipif(sys.platform != "linux", reason="the agent needs Linux")


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    return environment_of(check_out(RELEASE_0_11, tmp_path_factory.mktemp("released")))


@pytest.fixture(scope="module")
def old_client(tmp_path_factory):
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


@pytest.mark.timeout(300)
def test_last_release_at_an_old_level_is_refused_until_its_nodes_may_raise_the_level(servers, tmp_path):
    """The operator has installed the last release, but has not run ``holdfast upgrade``."""
    last, data = environment_of(check_out(LAST_RELEASE, tmp_path / "last")), tmp_path / "cluster"
    for name in (*NODES, "router-1"):
        servers.start(name, last)
    wait_until(servers.is_well, "the last release to serve", 60)
    assert servers.levels() == {SERVING_LEVEL - 1}
    holder = subprocess.check_output([sys.executable, "-c", HOLDER], env=last | servers.environment, timeout=60)

    servers.stop("node-1")
    before = files_in(data / "node-1")
    servers.start("node-1", TODAY)
    assert servers.running["node-1"].wait(60) == 3
    assert f"is at level {SERVING_LEVEL - 1}" in servers.log_of("node-1")
    assert "--raise-level" in servers.log_of("node-1")
    assert files_in(data / "node-1") == before

    for name in ("router-1", *NODES):
        servers.stop(name)
    for name in NODES:
        servers.start(name, TODAY, "--raise-level")
    servers.start("router-1", TODAY)
    wait_until(lambda: servers.is_well() and servers.levels() == {SERVING_LEVEL}, "the level to rise", 60)
    with holdfast.sync.connect(servers.url_of("router-1"), servers.api_key, timeout=60) as client:
        assert client.check("kept", int(holder))
        assert client.try_lock("kept") is None


def test_sdk_refuses_an_old_cluster(servers, old):
    for name in (*NODES, "router-1"):
        servers.start(name, old)
    wait_until(servers.is_well, "the old release to serve", 60)
    outcome = outcome_of_lock(TODAY | servers.environment)
    assert outcome.startswith("VersionMismatch: ")
    assert "upgrade" in outcome


def test_old_sdk_is_refused_by_a_router(cluster, old_client):
    outcome = outcome_of_lock(old_client | cluster.environment)
    assert outcome.startswith("VersionMismatch: ")
    assert "install the same release" in outcome


@needs_agent
@pytest.mark.parametrize("outdated", ["sdk", "agent"])
def test_program_behind_an_agent_learns_what_is_too_old(cluster, old_client, short_path, outdated):
    sdk, agents = (old_client, TODAY) if outdated == "sdk" else (TODAY, old_client)
    agent = AgentProcess(short_path / "agent.sock", env=agents | cluster.environment)
    agent.spawn()
    try:
        agent.wait_until_ready()
        outcome = outcome_of_lock(sdk | cluster.environment | {"HOLDFAST_URL": agent.url})
    finally:
        agent.stop()
    assert outcome.startswith("VersionMismatch: "), outcome
    assert "too old" in outcome
