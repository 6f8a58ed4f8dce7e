"""``holdfast up`` runs a cluster, prints how to use it, and leaves no process behind however it ends."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from holdfast._transport.discovery import Credentials
from holdfast.cluster import ClusterError, LocalCluster, Shape, fetch_status
from holdfast_cli.log_rotation import LOG_BYTES_MAX
from tests.cli.processes import gone
from tests.support.ipv6 import why_no_ipv6
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.sampling import mostly_long
from tests.system.integration.running import HOLDFAST, Up, environment_in, holdfast


@pytest.fixture
def up(tmp_path: Path) -> Iterator[Up]:
    up = Up(tmp_path)
    yield up
    up.close()


@pytest.mark.long
def test_log_beyond_its_limit_is_rotated_and_the_server_goes_on_logging(up: Up) -> None:
    up.await_ready()
    log, old, at_limit = (up.directory() / "logs" / name for name in ("router.log", "router.log.1", "other.log"))
    line = b"-" * 1023 + b"\n"
    at_limit.write_bytes(line * (LOG_BYTES_MAX // len(line)))
    with log.open("ab") as file:
        file.write(at_limit.read_bytes())
    wait_until(lambda: old.exists() and old.stat().st_size > LOG_BYTES_MAX, "the rotation")
    assert b"the server starts" in old.read_bytes()
    node = next(pid for pid in up.server_pids() if b"--data" in Path(f"/proc/{pid}/cmdline").read_bytes())
    os.kill(node, signal.SIGKILL)
    wait_until(lambda: log.read_bytes().endswith(b"\n"), "a new line")
    assert all(json.loads(each)["event"] for each in log.read_bytes().splitlines())
    assert at_limit.stat().st_size == LOG_BYTES_MAX


@pytest.mark.parametrize("number", mostly_long([signal.SIGINT, signal.SIGTERM, signal.SIGHUP]))
def test_signal_stops_servers_and_removes_temporary_files(up: Up, number: int) -> None:
    up.await_ready()
    servers, temporary = up.server_pids(), up.directory()
    assert len(servers) == 4
    up.process.send_signal(number)
    assert up.process.wait(15) == 0
    assert all(gone(pid) for pid in servers)
    assert not temporary.exists()
    assert not list(up.state.glob("*.json"))


def test_kill_9_leaves_no_process(up: Up) -> None:
    up.await_ready()
    servers = up.server_pids()
    up.process.kill()
    up.process.wait()
    for pid in servers:
        wait_until(lambda pid=pid: gone(pid), "a server to end with what started it")  # type: ignore[misc]


@pytest.mark.long
def test_banner_has_operator_key_and_advice_to_compile(up: Up) -> None:
    up.await_ready()
    assert f"export HOLDFAST_OPERATOR_KEY={up.credentials().operator_key}\n" in up.said()
    assert re.search("not compiled.*HOLDFAST_COMPILE=1", up.said())


def test_commands_in_another_terminal_find_cluster_without_settings(up: Up) -> None:
    up.await_ready()
    done = holdfast("status", "--json", environment=up.environment)
    assert done.returncode == 0, done.stderr
    status = json.loads(done.stdout)
    assert [node["up"] for node in status["nodes"]] == [True] * 3
    assert {group["group"] for group in status["nodes"][0]["groups"]} == {0, 1, 2}


@pytest.mark.long
def test_up_reports_dead_node_and_keeps_running(up: Up) -> None:
    up.await_ready()
    found = up.credentials()
    victim = fetch_status(found.url, found.operator_key).nodes[1].pid
    os.kill(victim, signal.SIGKILL)
    up.await_said(f"node 2 (pid {victim}) has exited")
    assert holdfast("status", environment=up.environment).returncode == 1
    wait_until(lambda: "down at least since" in holdfast("status", environment=up.environment).stderr, "the time")
    assert up.process.poll() is None


def test_command_receives_settings_and_exit_code_is_passed_on(tmp_path: Path) -> None:
    told = "$HOLDFAST_URL $HOLDFAST_HTTP_URL $HOLDFAST_GRPC $HOLDFAST_RESP_URL $HOLDFAST_API_KEY $HOLDFAST_OPERATOR_KEY"
    script = f'echo "{told}"; holdfast status > /dev/null && exit 7'
    done = holdfast("up", "--listen", "127.0.0.1:0", "--", "sh", "-c", script, environment=environment_in(tmp_path))
    assert done.returncode == 7, done.stderr
    url, http, grpc, resp, *keys = done.stdout.split()
    assert url.startswith("holdfast://127.0.0.1:")
    assert http.startswith("http://127.0.0.1:")
    assert grpc.startswith("127.0.0.1:")
    assert re.fullmatch(rf"redis://:{keys[0]}@127\.0\.0\.1:\d+/0", resp)
    assert [key[:3] for key in keys] == ["hf_"] * 2


@pytest.mark.long
def test_up_ignores_node_and_router_environment_variables(tmp_path: Path) -> None:
    others = {"HOLDFAST_NODE_LISTEN": "127.0.0.1:0", "HOLDFAST_ROUTER_TLS_CERT": "router.pem"}
    command = ["up", "--nodes", "1", "--listen", "127.0.0.1:0", "--", "true"]
    done = holdfast(*command, environment={**environment_in(tmp_path), **others})
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("options", [[], ["--tls"]])
@needs("curl", why_no_ipv6)
def test_up_listens_on_ipv6(tmp_path: Path, options: list[str]) -> None:
    ask = 'curl -gfsS ${HOLDFAST_CA:+--cacert "$HOLDFAST_CA"} -H "Authorization: Bearer $HOLDFAST_API_KEY"'
    look = f'{ask} "$HOLDFAST_HTTP_URL/v1/locks/a" && echo "$HOLDFAST_GRPC"'
    script = f"holdfast get a > /dev/null && {look} && holdfast status"
    command = ["up", "--nodes", "1", "--listen", "[::1]:0", *options, "--", "sh", "-c", script]
    done = holdfast(*command, environment=environment_in(tmp_path))
    assert done.returncode == 0, done.stderr
    assert re.search(r"^\{.*\}\[::1\]:\d+\nrouter \[::1\]:\d+", done.stdout), done.stdout


@pytest.mark.long
def test_sigterm_stops_command_and_cluster(tmp_path: Path) -> None:
    pids = tmp_path / "pids"
    script = f"echo $$ $PPID > {pids}.part; mv {pids}.part {pids}; exec sleep 60"
    command = [HOLDFAST, "up", "--listen", "127.0.0.1:0", "--", "sh", "-c", script]
    process = subprocess.Popen(command, env=environment_in(tmp_path), start_new_session=True)
    wait_until(pids.exists, "the command to run", 30)
    process.send_signal(signal.SIGTERM)
    assert process.wait(15) == -signal.SIGTERM
    assert gone(int(pids.read_text().split()[0]))


@pytest.mark.long
def test_up_exits_with_code_69_when_its_port_is_in_use(up: Up, tmp_path: Path) -> None:
    up.await_ready()
    listen = up.credentials().url.removeprefix("holdfast://")
    done = holdfast("up", "--listen", listen, "--", "true", environment=environment_in(tmp_path / "other"))
    assert done.returncode == 69
    assert f"cannot listen on {listen}" in done.stderr
    assert "pass --listen 127.0.0.1:0" in done.stderr
    assert '"event"' not in done.stderr, "people get no lines for programs"


@pytest.mark.parametrize(
    ("arguments", "code", "says"),
    [
        (["--nodes", "2", "--replicas", "3"], 78, "replicas"),
        (["--nodes", "0"], 64, "--nodes must be at least 1"),
        (["--replicas", "2"], 78, "even number"),
        (["--listen", "nowhere"], 78, "HOST:PORT"),
        (["--listen", "::1"], 78, "[::1]:8420"),
        (["--data", "/proc/none"], 78, "/proc/none"),
    ],
)
def test_invalid_cluster_options_are_rejected(tmp_path: Path, arguments: list[str], code: int, says: str) -> None:
    done = holdfast("up", *arguments, "--", "true", environment=environment_in(tmp_path))
    assert done.returncode == code, done.stderr
    assert says in done.stderr


def test_data_directory_is_reused_after_restart(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with LocalCluster(data, shape=Shape(3, 1, 3)) as first:
        key, before = first.api_key, first.status().nodes[0].groups[0].term
    with LocalCluster(data) as again:
        assert again.api_key == key
        assert again.shape == Shape(3, 1, 3)
        assert again.status().nodes[0].groups[0].term > before
    with pytest.raises(ClusterError, match="3 nodes, 1 groups, 3 replicas"):
        LocalCluster(data, shape=Shape(3, 2, 3)).start()


@pytest.mark.long
def test_data_directory_in_use_is_rejected(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with LocalCluster(data, shape=Shape(1, 1, 1)), pytest.raises(ClusterError, match="node 1"):
        LocalCluster(data).start()


def test_credentials_are_private(up: Up) -> None:
    up.await_ready()
    (path,) = up.state.glob("*.json")
    assert path.stat().st_mode & 0o777 == 0o600
    assert msgspec.json.decode(path.read_bytes(), type=Credentials).pid == up.process.pid
