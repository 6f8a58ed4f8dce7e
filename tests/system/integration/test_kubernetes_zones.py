"""The commands of ``infra/kubernetes/examples/zones`` pass the labels of a pod's machine to its node."""

import json
import os
import shutil
import ssl
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
import yaml

from holdfast.cluster.certificates import make_certificates

from .infra import INFRA

ZONES = INFRA / "kubernetes" / "examples" / "zones"
POD = yaml.safe_load((ZONES / "nodes.yaml").read_text())["spec"]["template"]["spec"]
MACHINES = {
    "/api/v1/nodes/cloud": {"topology.kubernetes.io/region": "eu", "topology.kubernetes.io/zone": "eu-1a"},
    "/api/v1/nodes/plain": {"kubernetes.io/hostname": "plain"},
}


class ApiServer(BaseHTTPRequestHandler):
    def do_GET(self):
        is_allowed = self.path in MACHINES and self.headers["Authorization"] == "Bearer secret"
        body = json.dumps({"metadata": {"labels": MACHINES.get(self.path)}}).encode()
        self.send_response(200 if is_allowed else 403)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def api_port(tmp_path):
    make_certificates(tmp_path, "0" * 16, [], hosts=[])
    shutil.copy(tmp_path / "authority.pem", tmp_path / "ca.crt")
    (tmp_path / "token").write_text("secret")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "router.pem", tmp_path / "router-key.pem")
    with HTTPServer(("127.0.0.1", 0), ApiServer) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server.server_port
        server.shutdown()


def test_node_gets_the_zone_of_its_machine_or_else_that_of_its_last_start(api_port, tmp_path):
    (tmp_path / "holdfast").write_text('#!/bin/sh\nprintf "%s|" "$@"\n')
    (tmp_path / "holdfast").chmod(0o700)
    places = {"python": sys.executable, "/zone/zone.py": ZONES / "zone.py", "/api": ".", "/data/zone": "zone"}

    def start_on(machine):
        """Return the node's arguments, or None if the init container fails."""
        api = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(api_port)}
        environment = {**api, "MACHINE": machine, "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}"}
        init = [places[word] for word in POD["initContainers"][0]["command"]]
        if subprocess.call(init, env=environment, cwd=tmp_path):
            return None
        command = [word.replace("/data/", "") for word in POD["containers"][0]["command"]]
        return subprocess.check_output([*command, "node", "run"], env=environment, cwd=tmp_path, text=True)

    assert start_on("forbidden") is None
    assert start_on("plain") == "node|run|--zone||"
    assert start_on("cloud") == start_on("forbidden") == "node|run|--zone|eu/eu-1a|"
