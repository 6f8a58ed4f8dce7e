"""``processes`` for nodes, with real services. Each machine is a loopback address."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from holdfast import sync
from holdfast_common.protocol.security.join_tokens import new_join_token
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.system.integration.running import HOLDFAST, holdfast

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(400),
    pytest.mark.skipif(sys.platform != "linux", reason="processes needs Linux"),
]

HOSTS = ("127.0.0.21", "127.0.0.22", "127.0.0.23")
WAIT_S = 90.0


def is_running(pid: int) -> bool:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    return False


class Machines:
    """One node service on each host and one router, which share a settings file."""

    def __init__(self, folder: Path, hosts: tuple[str, ...]) -> None:
        self.folder, self.hosts = folder, hosts
        self.port, self.metrics, self.ready, self.router = free_ports(4)
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.environment = dict(os.environ, HOLDFAST_URL=f"holdfast://127.0.0.1:{self.router}")
        self.config = str(folder / "holdfast.toml")
        self.tls: ssl.SSLContext | None = None
        (folder / "token").write_text(new_join_token("prod").text)
        join = ",".join(f"{host}:{self.port}" for host in hosts)
        Path(self.config).write_text(
            f'cluster = "prod"\njoin = "{join}"\njoin-token-file = "token"\n[node]\nhistory-size = 0\n'
        )

    def use_tls(self) -> None:
        """Create or renew the certificates, and add them to the settings."""
        folder = self.folder / "tls"
        self.run("certs", "--cluster", "prod", "--out", str(folder), "--host", "127.0.0.1")
        if self.tls is None:
            config, files = Path(self.config), 'tls-cert = "tls/{0}.pem"\ntls-key = "tls/{0}-key.pem"\n'.format
            shared = 'tls-ca = "tls/authority.pem"\n' + config.read_text().replace('"token"', '"tls/token"')
            config.write_text(f"{shared}{files('node')}[router]\n{files('router')}")
            self.tls = ssl.create_default_context(cafile=folder / "authority.pem")
            self.tls.check_hostname = False
            self.tls.load_cert_chain(folder / "client.pem", folder / "client-key.pem")

    def data(self, host: str) -> Path:
        return self.folder / host

    def _spawn(self, name: str, *arguments: str) -> None:
        with (self.folder / f"{name}.out").open("w") as out, (self.folder / f"{name}.log").open("w") as log:
            environment = os.environ | {"NOTIFY_SOCKET": str(self.folder / "notify")}
            command = [HOLDFAST, *arguments, "--config", self.config]
            self.running[name] = subprocess.Popen(command, stdout=out, stderr=log, env=environment)

    def node_arguments(self, host: str, processes: int) -> list[str]:
        return [
            "node", "run", "--data", str(self.data(host)), "--processes", str(processes),
            "--advertise", f"{host}:{self.port}", "--metrics", f"{host}:{self.metrics}",
            "--ready", f"{host}:{self.ready}",
        ]  # fmt: skip

    def start(self, host: str, processes: int) -> None:
        self._spawn(host, *self.node_arguments(host, processes))

    def stop(self, name: str) -> None:
        self.running[name].terminate()
        assert self.running[name].wait(WAIT_S) == 0
        del self.running[name]

    def restart(self, host: str, processes: int) -> None:
        self.stop(host)
        self.start(host, processes)

    def init(self, record: str, *options: str) -> subprocess.CompletedProcess[str]:
        return holdfast("init", "--config", self.config, "--out", str(self.folder / record), *options, timeout_s=WAIT_S)

    def found(self, processes: int, groups: int, *router_options: str) -> str:
        """Start all servers, found the cluster, and return the notes of ``init``."""
        for host in self.hosts:
            self.start(host, processes)
        self._spawn("router", "router", "--listen", f"127.0.0.1:{self.router}", "--http=", "--grpc=", *router_options)
        done = self.init("prod.json", "--groups", str(groups), "--replicas", str(len(self.hosts)))
        assert done.returncode == 0, done.stderr
        keys = json.loads(done.stdout)
        self.environment |= {"HOLDFAST_API_KEY": keys["api_key"], "HOLDFAST_OPERATOR_KEY": keys["operator_key"]}
        self.wait_until_ready(*self.hosts)
        wait_until(lambda: self.lines("router", "listening"), "the router", WAIT_S)
        return done.stderr

    def lines(self, name: str, event: str, stream: str = "out") -> list[dict[str, Any]]:
        lines = (self.folder / f"{name}.{stream}").read_text().split("\n")[:-1]
        return [each for line in lines if line.startswith("{") and (each := json.loads(line))["event"] == event]

    def children(self, host: str) -> dict[int, dict[str, Any]]:
        """Return the last line with which each child has reported that it listens."""
        return {line["process"]: line for line in self.lines(host, "listening")}

    def get(self, host: str, path: str) -> str:
        url = f"{'https' if self.tls else 'http'}://{host}:{self.metrics}{path}"
        try:
            with urllib.request.urlopen(url, timeout=WAIT_S, context=self.tls) as response:
                return str(response.read().decode())
        except urllib.error.HTTPError as error:
            with error:
                return error.read().decode()
        except OSError as error:
            return str(error)

    def is_ready(self, host: str) -> bool:
        assert self.running[host].poll() is None, (self.folder / f"{host}.log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex((host, self.ready)) == 0 and self.get(host, "/readyz") == "ready\n"

    def wait_until_ready(self, *hosts: str) -> None:
        wait_until(lambda: all(map(self.is_ready, hosts)), f"{hosts} to be ready", WAIT_S, interval_s=0.2)

    def wait_for_reason(self, host: str, reason: str) -> None:
        wait_until(lambda: reason in self.get(host, "/readyz"), reason, WAIT_S, interval_s=0.2)

    def wait_for_page(self, host: str, *up: str) -> str:
        """Return the metrics page once it has these values of ``holdfast_process_up``, from process 1 on."""
        expected = [(str(process), value) for process, value in enumerate(up, start=1)]

        def shown() -> str:
            page = self.get(host, "/metrics")
            return page if re.findall(r'holdfast_process_up\{process="(.)"\} (.)', page) == expected else ""

        return str(wait_until(shown, f"holdfast_process_up to be {up}", WAIT_S, interval_s=0.2))

    def run(self, *arguments: str) -> str:
        done = holdfast(*arguments, environment=self.environment)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def settled(self, nodes: int) -> dict[str, Any]:
        """Return the settled layout with this many nodes, in which no machine has most voters of a group."""

        def shown() -> dict[str, Any] | None:
            done = holdfast("cluster", "wait", "--json", "--timeout", "20s", environment=self.environment)
            layout = json.loads(done.stdout) if done.returncode == 0 else {"nodes": []}
            return layout if len(layout["nodes"]) == nodes else None

        layout: dict[str, Any] = wait_until(shown, f"{nodes} nodes", WAIT_S, interval_s=0.5)
        hosts = {node["node"]: node["address"].rpartition(":")[0] for node in layout["nodes"]}
        for group in layout["groups"] if len(self.hosts) > 1 else ():
            assert 2 * max(Counter(hosts[node] for node in group["voters"]).values()) < len(group["voters"]), layout
        return layout

    def client(self) -> sync.Client:
        return sync.connect(self.environment["HOLDFAST_URL"], api_key=self.environment["HOLDFAST_API_KEY"])

    @contextlib.contextmanager
    def holding(self) -> Iterator[sync.Client]:
        """Hold locks in all groups, and fail if one is lost."""
        with self.client() as client, contextlib.ExitStack() as stack:
            for number in range(12):
                stack.enter_context(client.lock(f"held/{number}", ttl=10))
            yield client

    def version(self, host: str) -> int:
        return int(json.loads((self.data(host) / "formation.json").read_text())["version"])


@pytest.fixture
def machines(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Machines]:
    started = Machines(tmp_path, HOSTS[: getattr(request, "param", 3)])
    yield started
    for process in started.running.values():
        process.kill()
        process.wait()


one_machine = pytest.mark.parametrize("machines", [1], indirect=True)


@pytest.mark.guarantee
def test_raised_killed_and_wiped_machines_keep_locks_and_no_majority(machines: Machines) -> None:
    first, *others = HOSTS
    assert "warning" not in machines.found(processes=1, groups=3)
    assert machines.lines(first, "listening")[0]["pid"] == machines.running[first].pid  # There is no parent.
    with machines.holding() as client:
        machines.restart(first, 3)
        machines.wait_until_ready(first)
        nodes = {node["address"]: node["zone"] for node in machines.settled(5)["nodes"]}
        assert {nodes[f"{first}:{machines.port + offset}"] for offset in (0, 301, 302)} == {first}
        for host in others:
            machines.restart(host, 2)
            machines.wait_until_ready(*HOSTS)
        machines.settled(7)

        pids = [line["pid"] for line in machines.children(first).values()]
        os.kill(pids[0], signal.SIGSTOP)  # Even a child that hangs must not survive.
        with machines.running.pop(first) as parent:
            parent.kill()
        wait_until(lambda: not any(map(is_running, pids)), "the children to die")
        for number in range(12):
            with client.lock(f"new/{number}", ttl=10):
                pass

        shutil.rmtree(machines.data(first))
        machines.start(first, 3)
        machines.wait_until_ready(*HOSTS)
        machines.settled(7)


@pytest.mark.guarantee
def test_two_groups_use_six_nodes_and_survive_the_loss_of_a_leader(machines: Machines) -> None:
    assert "warning" not in machines.found(processes=2, groups=2)
    _, *groups = machines.settled(6)["groups"]
    assert sorted(node for group in groups for node in group["voters"]) == [1, 2, 3, 4, 5, 6]
    with machines.holding() as client:
        [address] = (each["address"] for each in machines.settled(6)["nodes"] if each["node"] == groups[0]["leader"])
        machines.running[host := address.rpartition(":")[0]].kill()
        machines.running.pop(host).wait()
        for number in range(12):
            with client.lock(f"later/{number}", wait=WAIT_S):
                pass


def test_faults_of_one_child_leave_its_siblings_voting(machines: Machines) -> None:
    host = HOSTS[0]
    machines.found(processes=2, groups=2)
    machines.settled(6)
    with machines.holding(), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        hung = machines.children(host)[2]["pid"]
        os.kill(hung, signal.SIGSTOP)
        machines.wait_for_reason(host, "process 2: it does not respond")
        page = machines.wait_for_page(host, "1", "0")
        assert re.findall(r"(?m)^process_open_fds\S+", page) == ['process_open_fds{process="1"}']
        os.kill(hung, signal.SIGKILL)
        machines.wait_until_ready(host)
        machines.running[host].send_signal(signal.SIGHUP)

        second = holdfast(*machines.node_arguments(host, 2), "--config", machines.config)
        assert (second.returncode, "is in use by another process" in second.stderr) == (3, True)

        machines.stop(host)
        assert len(machines.lines(host, "a process has stopped and will be restarted", "log")) == 1
        (machines.data(host) / "formation.json").write_text("damaged")
        systemd.bind(str(machines.folder / "notify"))
        systemd.settimeout(WAIT_S)
        machines.start(host, 2)
        while (status := systemd.recv(4096).decode()) != (
            "STATUS=Not ready: process 1: it has exited with code 3; see its lines in the log"
        ):
            assert "READY" not in status
        assert [line["process"] for line in machines.lines(host, "the server ends", "log")] == [1]
        assert not machines.is_ready(host)

        # After "rm DATA/*", the subdirectories remain.
        machines.stop(host)
        for path in filter(Path.is_file, list(machines.data(host).iterdir())):
            path.unlink()
        machines.start(host, 2)
        machines.wait_until_ready(host)
        machines.settled(6)
        assert machines.version(host) == 5


@one_machine
def test_lowered_number_runs_every_directory_until_its_node_is_removed(machines: Machines) -> None:
    (host,) = machines.hosts
    machines.found(processes=2, groups=2)
    machines.settled(2)
    with machines.holding():
        pass
    machines.restart(host, 1)
    machines.wait_until_ready(host)
    (warning,) = machines.lines(host, "more nodes run than processes says", "log")
    assert warning["directories"] == [str(machines.data(host) / "process-2")]
    assert machines.version(host) == 5  # Releases up to 0.7.0 exit with 3.
    assert json.loads((machines.data(host) / "process-2" / "formation.json").read_text())["version"] == 4
    with machines.holding():
        machines.run("node", "remove", str(machines.children(host)[2]["node"]), "--yes")
        wait_until(lambda: machines.lines(host, "a process has been removed from the cluster", "log"), "it", WAIT_S)
        machines.wait_until_ready(host)
    assert 'process="2"' not in machines.get(host, "/metrics")
    machines.stop(host)
    assert machines.version(host) == 4
    shutil.rmtree(machines.data(host) / "process-2")
    machines.start(host, 1)
    machines.wait_until_ready(host)
    assert machines.lines(host, "listening")[0]["pid"] == machines.running[host].pid


@one_machine
def test_backup_of_one_directory_has_all_processes_and_is_restored_in_place(machines: Machines) -> None:
    (host,) = machines.hosts
    data, backup = machines.data(host), str(machines.folder / "rescued.backup")
    machines.found(processes=2, groups=4)
    wait_until(lambda: any(group["voters"] == [2] for group in machines.settled(2)["groups"]), "a move", WAIT_S)
    machines.stop(host)
    machines.stop("router")
    (data / "process-3").mkdir()  # A process that has never joined.
    assert json.loads(machines.run("backup", backup, "--data", str(data), "--json"))["slots_missing"] == 0

    # An incomplete erasure must not let init found a second cluster.
    for path in filter(Path.is_file, list(data.iterdir())):
        path.unlink()
    (data / "process-3").rmdir()
    machines.start(host, 2)
    refused = machines.init("second.json", "--replicas", "1")
    assert (refused.returncode, "erase their data directories" in refused.stderr) == (1, True), refused.stderr
    assert machines.lines(host, "process 1 is empty, and joins the cluster of the other processes", "log")

    machines.stop(host)
    shutil.rmtree(data)
    machines.start(host, 2)
    restored = machines.init("restored.json", "--replicas", "1", "--from", backup, "--closed-for", "1s")
    assert restored.returncode == 0, restored.stderr
    machines.wait_until_ready(host)


@pytest.mark.guarantee
@one_machine
def test_services_with_tls_and_a_join_token_renew_their_certificates(machines: Machines) -> None:
    (host,) = machines.hosts
    machines.use_tls()
    machines.found(2, 2, "--processes=2")
    machines.wait_for_page(host, "1", "1")
    wait_until(lambda: len(machines.children("router")) == 2, "both routers", WAIT_S)
    killed = machines.children("router")[2]["pid"]
    os.kill(killed, signal.SIGKILL)

    def serves_certificate(address: tuple[str, int], name: str) -> bool:
        assert machines.tls is not None
        with socket.create_connection(address, WAIT_S) as plain, machines.tls.wrap_socket(plain) as connection:
            served = ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True) or b"")
        return served in (machines.folder / "tls" / f"{name}.pem").read_text()

    wait_until(lambda: machines.children("router")[2]["pid"] != killed, "the restart", WAIT_S)
    machines.use_tls()
    for service in machines.running.values():
        service.send_signal(signal.SIGHUP)
    for port in (machines.metrics, machines.port, machines.port + 301):
        wait_until(lambda port=port: serves_certificate((host, port), "node"), "the new certificate", WAIT_S)
    wait_until(lambda: serves_certificate(("127.0.0.1", machines.router), "router"), "the routers' one", WAIT_S)

    secret = (machines.folder / "tls" / "token").read_text().strip()
    for name in (host, "router"):
        commands = [Path(f"/proc/{line['pid']}/cmdline") for line in machines.children(name).values()]
        assert not any(secret in path.read_text() for path in (*commands, machines.folder / f"{name}.log"))
        machines.stop(name)


@one_machine
def test_start_that_fails_leaves_no_further_directory(machines: Machines) -> None:
    (host,) = machines.hosts
    with socket.create_server((host, machines.metrics)):
        machines.start(host, 2)
        assert machines.running[host].wait(WAIT_S) == 5
    assert not (machines.data(host) / "process-2").exists()


@one_machine
def test_child_waits_for_its_locked_directory_and_retries_its_port(machines: Machines) -> None:
    (host,) = machines.hosts
    for name in ("process-2", "process-3"):
        (machines.data(host) / name).mkdir(parents=True)
    with (machines.data(host) / "process-2" / "lock").open("w") as lock, socket.socket() as squatter:
        fcntl.flock(lock, fcntl.LOCK_EX)
        squatter.bind((host, machines.port + 302))
        squatter.listen()
        machines.start(host, 3)
        machines.wait_for_reason(host, "process 2: it is starting; process 3: it has exited with code 5")
        event = "waiting for another process to release the data directory"
        wait_until(lambda: machines.lines(host, event, "log"), "the warning", WAIT_S)
    machines.wait_for_reason(host, "process 1, 2, 3: the node is empty")


@one_machine
def test_service_exits_with_the_code_of_process_1_if_no_child_can_start(machines: Machines) -> None:
    (host,) = machines.hosts
    for directory in (machines.data(host), machines.data(host) / "process-2"):
        directory.mkdir()
        (directory / "formation.json").write_text("damaged")
    machines.start(host, 2)
    assert machines.running[host].wait(WAIT_S) == 3


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["--processes", "0"], "must be an integer from 1 to 64, got '0'"),
        (["--processes", "65"], "must be an integer from 1 to 64, got '65'"),
        (["--processes", "64"], "processes = 64 needs the settings join and join-token-file"),
        (["--join", "127.0.0.1:1", "--listen", "127.0.0.1:0"], "port must be from 1 to 65234, got 127.0.0.1:0"),
        (["--join", "127.0.0.1:1", "--listen", "127.0.0.1:65235"], "port must be from 1 to 65234"),
    ],
)
def test_unusable_settings_are_refused_before_anything_is_created(
    tmp_path: Path, options: list[str], message: str
) -> None:
    environment = os.environ | {"HOLDFAST_NODE_PROCESSES": "2", "HOLDFAST_NODE_JOIN_TOKEN": new_join_token("prod").text}
    done = holdfast("node", "run", "--data", str(tmp_path / "data"), *options, environment=environment)
    assert (done.returncode, message in done.stderr) == (2, True), done.stderr
    assert not (tmp_path / "data").exists()
