"""The exit codes of servers that are started by hand."""

from __future__ import annotations

import json
import socket
from pathlib import Path

from tests.support.offline import form
from tests.system.integration.running import holdfast


def test_servers_exit_with_code_5_when_port_is_in_use(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        form("--nodes", address, "--replicas", "1", "--out", str(tmp_path))
        node = holdfast("node", "run", "--data", str(tmp_path / "node-1"))
        router = holdfast("router", "--formation", str(tmp_path / "formation.json"), "--listen", address)
    assert (node.returncode, router.returncode) == (5, 5)
    assert f"cannot listen on {address}" in node.stderr
    assert f"cannot listen on {address}" in router.stderr
    for server, done in (("node", node), ("router", router)):
        *lines, plain = done.stderr.splitlines()
        first, second, *_, last = [json.loads(line) for line in lines]
        assert (first["event"], first["server"]) == ("the server starts", server)
        assert (second["event"], second["level"]) == ("the server is not compiled", "warning")
        assert "HOLDFAST_COMPILE=1" in second["advice"]
        assert {"event", "level", "timestamp"} <= first.keys()
        assert (last["event"], last["exit_code"]) == ("the server ends", 5)
        assert plain == f"holdfast {server}: {last['why']}"


def test_server_commands_exit_with_the_code_of_their_server(tmp_path: Path) -> None:
    form("--nodes", "127.0.0.1:7001", "--replicas", "1", "--out", str(tmp_path))
    data, formation = str(tmp_path / "node-1"), str(tmp_path / "formation.json")
    for listen in ("127.0.0.1:99999", "no.such.host.invalid:1", ""):
        assert holdfast("node", "run", "--data", data, "--listen", listen).returncode == 2
        assert holdfast("router", "--formation", formation, "--listen", listen).returncode == 2
    missing = str(tmp_path / "none")
    assert holdfast("router", "--formation", formation, "--tls-cert", missing, "--tls-key", missing).returncode == 2
    (tmp_path / "node-1" / "identity").write_bytes(b"\xff")
    assert holdfast("node", "run", "--data", data).returncode == 3
