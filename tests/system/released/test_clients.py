"""The last release's SDK and agent work with the current servers, agent and SDK."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import Conflict
from tests.support.agent import AgentProcess

from ..languages.scenario import Program
from .checkout import LAST_RELEASE, check_out, environment_of

pytestmark = [pytest.mark.long, pytest.mark.suite("test-long")]

RESIDENT = Path(__file__).with_name("resident.py")
PRINT_EXPORTS = """
import importlib, sys
for module in sys.argv[1:]:
    print(*(f"from {module} import {name}" for name in importlib.import_module(module).__all__), sep="\\n")
"""
PUBLIC_MODULES = (
    "holdfast",
    *(f"holdfast.{name}" for name in ("admin", "cluster", "errors", "fencing", "otel", "sync", "testing")),
    *(f"holdfast.fencing.{name}" for name in ("files", "postgresql", "redis", "s3", "web")),
)


@pytest.fixture(scope="module")
def tree(tmp_path_factory):
    return check_out(LAST_RELEASE, tmp_path_factory.mktemp("released"))


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(shape=Shape(1, 2, 1)) as cluster:
        yield cluster


@pytest.mark.parametrize("modules", [PUBLIC_MODULES, ["holdfast.locust"]], ids=["sdk", "locust"])
def test_exported_names_are_still_importable(tree, modules):
    command = [sys.executable, "-c", PRINT_EXPORTS, *modules]
    imports = subprocess.check_output(command, env=environment_of(tree), text=True, timeout=100)
    subprocess.run([sys.executable, "-c", imports], check=True, timeout=100)


@pytest.mark.timeout(300)
@pytest.mark.skipif(sys.platform != "linux", reason="the agent needs Linux")
async def test_sdks_and_agents_keep_locks_queue_places_watches_and_recipes_when_a_change_is_refused(
    tree, cluster, short_path
):
    old, new = (release | cluster.environment for release in (environment_of(tree), dict(os.environ)))

    def through_agent(name, release):
        agent = AgentProcess(short_path / f"{name}.sock", env=release)
        agent.spawn()
        stack.callback(agent.stop)
        agent.wait_until_ready()
        return {"HOLDFAST_URL": agent.url, "HOLDFAST_HELD_BY": "agent"}

    def assert_all_say(line):
        assert {name: each.said(90) for name, each in residents.items()} == dict.fromkeys(residents, line)

    with ExitStack() as stack:
        settings = {
            "old-sdk": old,
            "old-sdk-new-agent": old | through_agent("new", new),
            "new-sdk-old-agent": new | through_agent("old", old),
        }
        residents = {
            name: stack.enter_context(Program([sys.executable, RESIDENT, name], cluster, stdin=subprocess.PIPE, **each))
            for name, each in settings.items()
        }
        assert_all_say("ready")
        async with cluster.admin() as admin:
            with pytest.raises(Conflict, match="--refuse-old-clients"):
                await admin.set_cluster(groups=3)
        for resident in residents.values():
            resident.send("")
        assert_all_say("checked")
        for resident in residents.values():
            resident.process.stdin.close()
        assert_all_say("done")
