"""nginx in front of a router, with TLS and HTTP/2, as a cloud's load balancer would be."""

from __future__ import annotations

import contextlib
import datetime
import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import trustme

from tests.support.polling import wait_until
from tests.support.ports import free_ports, is_open
from tests.support.proxy import Proxy

MAIN = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log off;
    map $request_uri $target {{ ~^/([0-9]+/.*)$ http://127.0.0.1:$1; default {router}$request_uri; }}
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    ssl_protocols TLSv1.2 TLSv1.3;
    proxy_http_version 1.1; proxy_set_header Connection ""; proxy_buffering off; proxy_read_timeout 310s;
    {servers}
}}
"""
SERVER = """
server {{
    listen 127.0.0.1:{port} ssl http2; ssl_certificate {name}.pem; ssl_certificate_key {name}.pem;
    location / {{ proxy_pass $target; }}
}}
"""


@dataclass(frozen=True)
class Gateway:
    folder: Path
    ports: dict[str, int]
    """The port of each certificate: ``valid``, ``expired`` and ``misnamed`` from ``ca.pem``, and ``foreign``."""

    def url(self, certificate: str = "valid") -> str:
        return f"https://127.0.0.1:{self.ports[certificate]}"

    def trust(self, file: str = "ca.pem") -> dict[str, str]:
        """Return the variables that the manual gives for a private CA."""
        return dict.fromkeys(("HOLDFAST_CA", "NODE_EXTRA_CA_CERTS"), str(self.folder / file))

    def in_front_of(self, urls: str) -> str:
        """Return URLs that reach the plain ones of this list through the gateway. Their paths start with the port."""
        return re.sub(r"http://127\.0\.0\.1:(\d+)", rf"{self.url()}/\1", urls)


@contextlib.contextmanager
def run_gateway(folder: Path, router_url: str) -> Iterator[Gateway]:
    ca, foreign_ca = trustme.CA(), trustme.CA()
    ca.cert_pem.write_to_path(folder / "ca.pem")
    foreign_ca.cert_pem.write_to_path(folder / "foreign-ca.pem")
    certificates = {
        "valid": ca.issue_cert("127.0.0.1"),
        "expired": ca.issue_cert("127.0.0.1", not_after=datetime.datetime(2020, 1, 1, tzinfo=datetime.UTC)),
        "misnamed": ca.issue_cert("locks.example"),
        "foreign": foreign_ca.issue_cert("127.0.0.1"),
    }
    for name, certificate in certificates.items():
        certificate.private_key_and_cert_chain_pem.write_to_path(folder / f"{name}.pem")
    ports = dict(zip(certificates, free_ports(len(certificates)), strict=True))
    servers = "".join(SERVER.format(name=name, port=port) for name, port in ports.items())
    (folder / "nginx.conf").write_text(MAIN.format(servers=servers, router=router_url))
    with subprocess.Popen(["nginx", "-e", "stderr", "-p", folder, "-c", "nginx.conf"]) as nginx:
        try:
            wait_until(lambda: all(map(is_open, ports.values())), "nginx")
            yield Gateway(folder, ports)
        finally:
            nginx.kill()


class Link(Proxy):
    """The network between one client and the gateway."""

    def __init__(self, gateway: Gateway, certificate: str = "valid") -> None:
        super().__init__()
        self._gateway, self._port = gateway, free_ports(1)[0]
        self.url = f"https://127.0.0.1:{self._port}"
        self.switch_to(certificate)

    def switch_to(self, certificate: str) -> None:
        """Close all connections, and let new ones meet this certificate."""
        self.close()
        self.forward(f"127.0.0.1:{self._gateway.ports[certificate]}", port=self._port)
