"""A cluster whose certificates come from a company's CA: a root, with one intermediate CA for each purpose."""

from __future__ import annotations

import json
import ssl
from pathlib import Path
from typing import Any

import trustme

from holdfast_common.protocol.security.tls import any_node_name, router_name
from tests.support.offline import form
from tests.support.polling import wait_until
from tests.support.ports import free_ports, is_open
from tests.system.integration.running import Deployment

INTERFACES = ("listen", "http", "grpc", "resp", "ready")


class CompanyCluster(Deployment):
    """One node and its routers. ``servers.pem`` and ``clients.pem`` contain only an intermediate CA each."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory, self.root = directory, trustme.CA()
        self.cas = {"root": self.root, "servers": self.root.create_child_ca(), "clients": self.root.create_child_ca()}
        for name, ca in self.cas.items():
            ca.cert_pem.write_to_path(self.file(name))
        shape = ("--nodes", f"127.0.0.1:{free_ports(1)[0]}", "--groups", "1", "--replicas", "1")
        keys = form(*shape, "--out", str(directory / "cluster"))
        self.api_key, self.operator_key = keys["api_key"], keys["operator_key"]
        self._formation = directory / "cluster" / "formation.json"
        self.name = json.loads(self._formation.read_text())["cluster"]
        self.ports: dict[str, dict[str, int]] = {}
        """The port of each of ``INTERFACES``, by the name of the router."""
        self._options: dict[str, tuple[str, ...]] = {}
        self.issue("client", self.cas["clients"], "client.example")
        self.issue_for_servers()

    def file(self, name: str) -> str:
        return str(self.directory / f"{name}.pem")

    def issue(self, name: str, ca: trustme.CA, *hosts: str, **validity: Any) -> None:
        """Write a certificate with its chain, and its key."""
        issued = ca.issue_cert(*hosts, **validity)
        issued.private_key_pem.write_to_path(self.file(f"{name}-key"))
        Path(self.file(name)).write_bytes(b"".join(each.bytes() for each in issued.cert_chain_pems))

    def issue_for_servers(self, **validity: Any) -> None:
        self.issue("node", self.cas["servers"], any_node_name(self.name), **validity)
        self.issue("router", self.cas["servers"], router_name(self.name), "127.0.0.1", "locks.example", **validity)

    def _tls(self, name: str) -> list[str]:
        files = {"cert": name, "key": f"{name}-key", "ca": "servers"}
        return [f"--tls-{option}={self.file(file)}" for option, file in files.items()]

    def start_node(self) -> None:
        self.run("node", "node", "run", "--data", str(self.directory / "cluster" / "node-1"), *self._tls("node"))

    def start_router(self, name: str, *options: str) -> None:
        """Start a router. One that has run before keeps its ports and options."""
        ports = self.ports.setdefault(name, dict(zip(INTERFACES, free_ports(len(INTERFACES)), strict=True)))
        addresses = [f"--{interface}=127.0.0.1:{port}" for interface, port in ports.items()]
        options = self._options.setdefault(name, options)
        self.start(name, "router", f"--formation={self._formation}", *self._tls("router"), *addresses, *options)
        assert json.loads(self.servers[name].stdout.readline())["address"]

    def await_ready(self, name: str) -> None:
        wait_until(lambda: is_open(self.ports[name]["ready"]), f"the ready port of {name}")

    def stop_router(self, name: str) -> None:
        with self.servers.pop(name) as router:
            router.terminate()

    def context(self, certificate: str = "") -> ssl.SSLContext:
        """Return a context for other clients than the SDK."""
        context = ssl.create_default_context(cafile=self.file("root"))
        if certificate:
            context.load_cert_chain(self.file(certificate), self.file(f"{certificate}-key"))
        return context

    @property
    def environment(self) -> dict[str, str]:
        """The variables of a client of the first router."""
        ports = next(iter(self.ports.values()))
        return {
            "HOLDFAST_URL": f"holdfasts://127.0.0.1:{ports['listen']}",
            "HOLDFAST_HTTP_URL": f"https://127.0.0.1:{ports['http']}",
            "HOLDFAST_API_KEY": self.api_key,
            "HOLDFAST_OPERATOR_KEY": self.operator_key,
            "HOLDFAST_CA": self.file("servers"),
            "HOLDFAST_CERT": self.file("client"),
            "HOLDFAST_CERT_KEY": self.file("client-key"),
        }
