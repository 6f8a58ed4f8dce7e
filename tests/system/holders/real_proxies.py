"""A stage with TLS, a real network and the proxies of ``infra/proxies``. This requires Linux and root.

The proxy and the holders each have a network namespace, so that a cut drops packets and the kernel's timers apply.
"""

from __future__ import annotations

import contextlib
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

from holdfast.cluster import LocalCluster, Shape
from holdfast.cluster.certificates import make_certificates
from holdfast.cluster.forming import read_cluster_id
from tests.chaos.network import HUB, Network
from tests.support.optional import HAPROXY
from tests.support.polling import wait_until

from .stage import Stage
from .ways import ROOT

FILES = ROOT / "infra" / "proxies"
PROXY_HOST, HOLDERS_HOST = 1, 2
NGINX_MAIN = """
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off; ssl_protocols TLSv1.2 TLSv1.3;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    include proxy.conf;
}
"""


class ProxiedCluster(LocalCluster):
    """A cluster whose router has the ports, names and settings that the proxies' files expect."""

    def __init__(self, address: str, proxy: str) -> None:
        super().__init__(shape=Shape(1, 2, 1), listen=f"{address}:8420", tls=True)
        self._proxy = proxy

    def router_arguments(self) -> list[str]:
        return [*super().router_arguments(), f"--trusted-proxies={self._proxy}", f"--ready={self.address[0]}:8424"]

    def _create_certificates(self) -> None:
        folder, hosts = self.authority.parent, [self.address[0], self._proxy, "locks.example"]
        make_certificates(folder, read_cluster_id(self.formation), [1], hosts=hosts)
        chain, key = ((folder / name).read_text() for name in ("router.pem", "router-key.pem"))
        for name, text in {"proxy": chain, "proxy-key": key, "proxy-with-key": chain + key}.items():
            (folder / f"{name}.pem").write_text(text)


class NetworkStage(Stage):
    """``route`` is ``direct``, ``haproxy`` or ``nginx``. ``has_tcp_timeouts`` selects the proxy's optional settings."""

    def __init__(self, folder: Path, built: Path, cases: int, *, route: str, has_tcp_timeouts: bool) -> None:
        super().__init__(folder, built, cases)
        self._route = route
        self._has_tcp_timeouts = has_tcp_timeouts
        self._network = Network(2)
        self.prefix = self._network.prefix(HOLDERS_HOST)

    def cut_off_holders(self) -> None:
        self._network.isolate(HOLDERS_HOST)

    def reconnect_holders(self) -> None:
        self._network.keep(HOLDERS_HOST)

    @contextlib.contextmanager
    def router_cut_off(self) -> Iterator[None]:
        self._network.cut(HUB, PROXY_HOST)
        yield
        self._network.mend(HUB, PROXY_HOST)

    def _start_service(self, stack: contextlib.AsyncExitStack) -> None:
        self._network.make()
        stack.callback(self._network.unmake)
        router, proxy = map(self._network.address, (HUB, PROXY_HOST))
        self.cluster = stack.enter_context(ProxiedCluster(router, proxy))
        self.tls = ssl.create_default_context(cafile=self.cluster.authority)
        if self._route != "direct":
            wait_until(lambda: _is_open(router, 8424), "the ready port")
            process = stack.enter_context(self._start_proxy())
            stack.callback(process.kill)
            wait_until(lambda: _is_open(proxy, 8422), self._route)
        host = router if self._route == "direct" else proxy
        http_port = 8431 if self._route == "haproxy" and self._has_tcp_timeouts else 8421
        self.settings = {
            "HOLDFAST_URL": f"holdfasts://{host}:8420",
            "HOLDFAST_HTTP_URL": f"https://{host}:{http_port}",
            "HOLDFAST_GRPC": f"{host}:8422",
            "HOLDFAST_RESP_URL": f"rediss://{host}:8423",
            **trust_variables(self.cluster.authority),
        }

    def _start_proxy(self) -> subprocess.Popen:
        prefix, file = self._network.prefix(PROXY_HOST), self.folder / "proxy.conf"
        text = (FILES / ("haproxy.cfg" if self._route == "haproxy" else "nginx.conf")).read_text()
        for address in ("10.0.0.1", "10.0.0.2"):
            text = text.replace(address, self.cluster.address[0])
        file.write_text(text.replace("/etc/holdfast/tls", str(self.cluster.authority.parent)))
        if self._route == "haproxy":
            return subprocess.Popen([*prefix, HAPROXY, "-db", "-n", "500", "-f", file])
        if self._has_tcp_timeouts:
            subprocess.run([*prefix, "sysctl", "-q", "-p", FILES / "nginx-sysctl.conf"], check=True)
        (self.folder / "nginx.conf").write_text(NGINX_MAIN)
        return subprocess.Popen([*prefix, "nginx", "-e", "stderr", "-p", self.folder, "-c", "nginx.conf"])


def _is_open(host: str, port: int) -> bool:
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex((host, port)) == 0


def trust_variables(ca: Path) -> dict[str, str]:
    """Return the variables with which the clients of all languages trust a CA."""
    store, password = ca.with_suffix(".p12"), "public"
    if shutil.which("keytool"):
        options = ["-noprompt", "-file", ca, "-keystore", store, "-storepass", password]
        subprocess.run(["keytool", "-importcert", *options], check=True, capture_output=True)
    ca.with_suffix(".ini").write_text(f'curl.cainfo = "{ca}"\n')
    return {
        **dict.fromkeys(("HOLDFAST_CA", "SSL_CERT_FILE", "CURL_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"), str(ca)),
        "JAVA_TOOL_OPTIONS": f"-Djavax.net.ssl.trustStore={store} -Djavax.net.ssl.trustStorePassword={password}",
        "PHP_INI_SCAN_DIR": f":{ca.parent}",
    }
