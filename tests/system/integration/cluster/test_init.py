"""``holdfast init`` with real nodes. ``tests/simulation/test_founding.py`` has the races and the power failures."""

from __future__ import annotations

import json
import os
import shutil
import stat
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from holdfast import sync
from holdfast_common.protocol.security.join_tokens import new_join_token, parse_join_token
from tests.support.polling import wait_until
from tests.support.ports import free_addresses
from tests.system.integration.running import HOLDFAST, holdfast

pytestmark = pytest.mark.long

KILLED_AT_STEP = """
import os, sys
from holdfast_cli.program import run_program
from holdfast_shard.founding import record, requests

left = int(sys.argv.pop(1))

def step():
    global left
    if (left := left - 1) < 0:
        os.kill(os.getpid(), 9)

def before(call):
    return lambda *arguments: step() or call(*arguments)

record.full_sync, os.link = before(record.full_sync), before(os.link)
requests.NodeRequests.send = before(requests.NodeRequests.send)
sys.exit(run_program(sys.argv[1:]))
"""
"""``holdfast init``, which is killed before its N-th sync, link or delivery to a node."""


class Hosts:
    """Nodes and a router that share one settings file, apart from their ports and data directories."""

    def __init__(self, folder: Path, *, tls: bool = False) -> None:
        self.folder = folder
        self.addresses = free_addresses(4)
        self.running: dict[object, subprocess.Popen[str]] = {}
        self.config = str(folder / "holdfast.toml")
        self.tls = tls
        settings = f'cluster = "prod"\njoin = "{",".join(self.addresses[:3])}"\njoin-token-file = "tls/token"\n'
        if tls:
            assert holdfast("certs", "--cluster", "prod", "--out", str(folder / "tls")).returncode == 0
            settings += 'tls-ca = "tls/authority.pem"\n'
            for server in ("node", "router"):
                settings += f'[{server}]\ntls-cert = "tls/{server}.pem"\ntls-key = "tls/{server}-key.pem"\n'
        else:
            (folder / "tls").mkdir()
            (folder / "tls" / "token").write_text(new_join_token("prod").text)
        Path(self.config).write_text(settings)
        self.router = free_addresses(1)[0]

    def data(self, host: int) -> Path:
        return self.folder / f"host-{host}" / "node"

    def _spawn(self, name: object, *arguments: str) -> None:
        with (self.folder / f"{name}.log").open("a") as log:
            command = [HOLDFAST, *arguments, "--config", self.config]
            self.running[name] = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True)

    def start(self, *hosts: int, options: tuple[str, ...] = ()) -> list[dict[str, Any]]:
        """Start nodes, and return the first line of each."""
        for host in hosts:
            self._spawn(host, "node", "run", "--data", str(self.data(host)), "--listen", self.addresses[host], *options)
        return [self.next_line(host) for host in hosts]

    def next_line(self, name: object) -> dict[str, Any]:
        line = self.running[name].stdout.readline()
        assert line, (self.folder / f"{name}.log").read_text()
        return json.loads(line)

    def start_router(self) -> None:
        self._spawn("router", "router", "--listen", self.router)
        while self.next_line("router")["event"] != "listening":
            pass

    def kill(self, *names: object) -> None:
        for name in names:
            with self.running.pop(name) as process:
                process.kill()

    def lose_disks(self, *hosts: int) -> None:
        self.kill(*hosts)
        for host in hosts:
            shutil.rmtree(self.data(host))
        assert all(line["event"] == "waiting" for line in self.start(*hosts))

    def init_arguments(self, out: str, *options: str) -> list[str]:
        return ["init", "--config", self.config, "--out", str(self.folder / out), *options]

    def init(self, out: str, *options: str) -> subprocess.CompletedProcess[str]:
        return holdfast(*self.init_arguments(out, *options))

    def found(self, out: str, *options: str) -> dict[str, Any]:
        done = self.init(out, *options)
        assert (done.returncode, ":8421/console" in done.stderr) == (0, True), done.stderr
        assert ("plan two groups for every machine" in done.stderr) == ("--from" not in options)
        return json.loads(done.stdout)

    def clusters(self) -> set[str]:
        return {json.loads(path.read_text())["cluster"] for path in self.folder.glob("host-*/node/formation.json")}

    def run(self, keys: dict[str, Any], *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a client command."""
        environment = {
            **os.environ,
            "HOLDFAST_URL": f"holdfast{'s' * self.tls}://{self.router}",
            "HOLDFAST_API_KEY": keys["api_key"],
            "HOLDFAST_OPERATOR_KEY": keys["operator_key"],
        }
        if self.tls:
            environment["HOLDFAST_CA"] = str(self.folder / "tls" / "authority.pem")
        return holdfast(*arguments, environment=environment)

    def lock_token(self, keys: dict[str, Any]) -> int:
        done = self.run(keys, "lock", "deploy", "--", "sh", "-c", "echo $HOLDFAST_LOCK_TOKEN")
        assert done.returncode == 0, done.stderr
        return int(done.stdout)


@pytest.fixture
def hosts(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Hosts]:
    hosts = Hosts(tmp_path, tls=getattr(request, "param", False))
    yield hosts
    hosts.kill(*hosts.running)


def _status(address: str, path: str) -> tuple[int, str]:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://{address}{path}", timeout=10) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def test_init_names_what_it_waits_for_and_changes_nothing_until_all_nodes_fit(hosts: Hosts) -> None:
    first, _ = hosts.start(0, 1, options=("--metrics", "127.0.0.1:0"))
    assert _status(first["metrics"], "/healthz")[0] == 200
    status, reason = _status(first["metrics"], "/readyz")
    assert (status, "holdfast init" in reason) == (503, True)

    silent = hosts.init("prod.json", "--timeout", "0.3s")
    assert (silent.returncode, hosts.addresses[2] in silent.stderr) == (75, True)
    port = hosts.addresses[0].rpartition(":")[2]
    twice = hosts.init("prod.json", "--nodes", f"{hosts.addresses[0]},localhost:{port},{hosts.addresses[1]}")
    assert (twice.returncode, "the same node" in twice.stderr) == (1, True)
    (hosts.folder / "other").write_text(new_join_token("prod").text)
    stranger = hosts.init("prod.json", "--join-token-file", str(hosts.folder / "other"))
    assert (stranger.returncode, "another join token" in stranger.stderr) == (77, True)
    unwritable = hosts.init("missing/prod.json", "--nodes", hosts.addresses[0], "--replicas", "1")
    assert (unwritable.returncode, "cannot create" in unwritable.stderr) == (78, True)

    assert not (hosts.folder / "prod.json").exists()
    assert [path.name for path in hosts.data(0).iterdir()] == ["lock"]
    hosts.running[0].terminate()
    assert hosts.running[0].wait(10) == 0


def test_killed_init_founds_one_cluster_that_survives_one_lost_disk_and_stops_after_more(hosts: Hosts) -> None:
    hosts.start(0, 1, 2)
    record, contents = hosts.folder / "prod.json", set()
    # The steps: sync the draft, link it, sync the directory. With the record: sync, and send to the first two nodes.
    for step in (0, 1, 2, 1, 2):
        arguments = hosts.init_arguments("prod.json", "--groups", "1")
        killed = subprocess.run([sys.executable, "-c", KILLED_AT_STEP, str(step), *arguments], check=False, timeout=45)
        assert killed.returncode == -9
        contents.add(record.read_bytes() if record.exists() else None)
    keys = hosts.found("prod.json")
    assert contents == {None, record.read_bytes()}
    assert stat.S_IMODE(record.stat().st_mode) == 0o600
    assert hosts.clusters() == {keys["cluster"]}
    hosts.start_router()

    with sync.connect(f"holdfast://{hosts.router}", api_key=keys["api_key"]) as client:
        lock = client.lock("held", ttl=60)
        lock.acquire()
        hosts.lose_disks(0)
        assert hosts.next_line(0)["node"] == 4
        assert hosts.found("prod.json") == keys
        assert hosts.run(keys, "lock", "held", "--wait", "0", "--", "true").returncode == 75
        lock.release()

    hosts.kill(2, "router")
    hosts.lose_disks(0, 1)
    assert hosts.init("second.json", "--timeout", "0.3s").returncode == 75
    hosts.start(2)
    refused = hosts.init("second.json")
    assert (refused.returncode, f"belongs to cluster {keys['cluster']}" in refused.stderr) == (1, True)
    hosts.lose_disks(0, 1, 2)
    refused = hosts.init("prod.json")
    assert (refused.returncode, "--from" in refused.stderr) == (1, True)
    assert not hosts.clusters()

    second = hosts.init("second.json", "--groups", "1", "--replicas", "1")
    assert json.loads(second.stdout)["cluster"] != keys["cluster"]
    assert "the machines run 3 nodes, but only 1 of them can have a replica" in second.stderr
    hosts.start_router()
    assert hosts.run(keys, "lock", "held", "--", "true").returncode == 77


@pytest.mark.parametrize("hosts", [True], indirect=True)
def test_concurrent_inits_found_one_tls_cluster_that_is_restored_with_the_same_files(hosts: Hosts) -> None:
    hosts.start(0, 1, 2)
    backwards = ("--nodes", ",".join(reversed(hosts.addresses[:3])))
    commands = hosts.init_arguments("a.json"), hosts.init_arguments("b.json", *backwards)
    runs = [subprocess.Popen([HOLDFAST, *command], stdout=subprocess.PIPE, text=True) for command in commands]
    outputs = [run.communicate(timeout=45)[0] for run in runs]
    assert sorted(run.returncode for run in runs) == [0, 1]
    keys = json.loads("".join(outputs))
    assert hosts.clusters() == {keys["cluster"]}
    hosts.start_router()
    before, backup = hosts.lock_token(keys), str(hosts.folder / "backup")
    assert hosts.run(keys, "backup", backup).returncode == 0

    hosts.kill("router")
    hosts.lose_disks(0, 1, 2)
    restore = ("--from", backup, "--closed-for", "1s")
    assert "needs a new record" in hosts.init(Path(keys["record"]).name, *restore).stderr
    # The killed run has sent some groups, so the replicas of a group come from two processes.
    arguments = hosts.init_arguments("restored.json", *restore)
    killed = subprocess.run([sys.executable, "-c", KILLED_AT_STEP, "7", *arguments], check=False, timeout=45)
    assert killed.returncode == -9
    restored = hosts.found("restored.json", *restore)
    assert restored["restored_from"] == keys["cluster"]
    assert hosts.clusters() == {restored["cluster"]}
    assert "api_key" not in hosts.found("restored.json")
    for group in range(3):
        copies = [path.read_bytes() for path in hosts.folder.glob(f"host-*/node/snapshot-{group}-*")]
        assert copies == copies[:1] * 3
    hosts.start_router()
    assert hosts.lock_token(keys) > restored["token_floor"] > before

    token = parse_join_token((hosts.folder / "tls" / "token").read_text())
    assert hosts.run(keys, "node", "token", "--revoke", token.id).returncode == 0
    hosts.start(3)
    wait_until(lambda: hosts.running[3].poll() == 2, "the node to be refused")
    assert "revoked" in (hosts.folder / "3.log").read_text()


def test_node_names_the_cause_of_a_missing_data_directory(hosts: Hosts) -> None:
    hosts.data(0).parent.symlink_to(hosts.folder / "unmounted")
    done = holdfast(
        "node", "run", "--config", hosts.config, "--data", str(hosts.data(0)), "--listen", hosts.addresses[0]
    )
    assert (done.returncode, "unmounted, which does not exist" in done.stderr) == (4, True)
