"""The last release's SDK and agent outlast an upgrade, and are shut out only by a change of groups with consent."""

import os
import subprocess
import sys
from contextlib import closing

import pytest

from tests.support.polling import wait_until

from ..integration.running import holdfast
from .checkout import LAST_RELEASE, ROOT, check_out, environment_of
from .mixed_cluster import Agent, Servers, Worker

TODAY = dict(os.environ)
SERVERS = ("node-1", "router-1", "router-2")
HOLDER = """
import sys, holdfast.sync
with holdfast.sync.connect(timeout=20) as client:
    locks = [client.lock(f"{sys.argv[1]}/{number}", ttl=60).acquire() for number in range(20)]
    print("ready", flush=True)
    sys.stdin.readline()
    print(all(client.check(lock.name, lock.token) and lock.held for lock in locks), flush=True)
"""
LOCK = "import holdfast.sync; holdfast.sync.connect().lock('once').acquire().release()"
SESSION = "import holdfast.sync; holdfast.sync.connect().session().__enter__()"


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.skipif(sys.platform != "linux", reason="the agent needs Linux")
def test_old_clients_outlast_the_upgrade_of_a_pinned_pool_and_are_shut_out_only_with_consent(tmp_path, short_path):
    tree = check_out(LAST_RELEASE, tmp_path / "released")
    before = environment_of(tree)

    def agent_of(name, installed):
        (short_path / name).mkdir()
        return {"HOLDFAST_URL": Agent(servers, short_path / name, installed).url}

    def start(script, release, *arguments, **settings):
        program = subprocess.Popen(
            [sys.executable, "-c", script, *arguments], env=release | servers.environment | settings, text=True,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
        servers.workers.append(program)
        return program

    def output_of(script, release, **settings):
        return start(script, release, **settings).stdout.read()

    def reasons():
        return {each["reason"] for each in servers.result_of("cluster", "show")["waiting"]}

    with closing(Servers(tmp_path, before, node_count=1)) as servers:
        for name in SERVERS:
            servers.start(name, TODAY)
        wait_until(servers.is_well, "the cluster to serve at the last release's level", 60)
        old_agent, new_agent = agent_of("old", tree), agent_of("new", ROOT)
        old_workers = [Worker(servers, before), Worker(servers, TODAY, **old_agent)]
        new_worker = Worker(servers, TODAY)
        behind_new_agent = start(HOLDER, before, "long", **new_agent)
        assert behind_new_agent.stdout.readline() == "ready\n"
        servers.result_of("cluster", "set", "--groups", "1", "--pause", "1ms", "--yes", "--no-wait")
        wait_until(lambda: reasons() == {"pinned"}, "the drain to wait for held locks", 90)

        servers.result_of("upgrade", "--yes")
        refused = servers.run("cluster", "set", "--groups", "1", "--yes")
        assert refused.returncode == 1
        assert "of tenant default" in refused.stderr
        assert reasons() == {"pinned"}
        assert output_of(LOCK, before) == ""
        for worker in old_workers:
            worker.check()

        state = servers.result_of("cluster", "set", "--groups", "1", "--yes", "--refuse-old-clients")
        assert (state["settled"], state["groups"][2]["slots"]) == (True, 1)
        for script, release, settings in ((LOCK, before, {}), (LOCK, TODAY, old_agent), (SESSION, before, new_agent)):
            assert "install the same release as on the routers" in output_of(script, release, **settings)
        assert output_of(LOCK, before, **new_agent) == ""
        print(file=behind_new_agent.stdin, flush=True)
        assert behind_new_agent.stdout.readline() == "True\n"
        new_worker.end()
        for command in (["status"], ["cluster", "show"]):
            assert holdfast(*command, environment=before | servers.environment).returncode == 0
