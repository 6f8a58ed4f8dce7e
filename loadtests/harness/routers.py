"""Start further routers for a local cluster, and read their metrics."""

from __future__ import annotations

import ssl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import httpx

from holdfast.cluster import LocalCluster
from holdfast.cluster.server_process import ServerProcess
from holdfast_common.protocol.security.tls import client_context

TIMEOUT_S = 60.0


class Router(NamedTuple):
    pid: int
    url: str
    http_url: str
    resp_address: str
    tls: ssl.SSLContext | None

    def total(self, metric: str, operator_key: str) -> float:
        """Return the sum of all series of a metric that has labels."""
        headers = {"Authorization": f"Bearer {operator_key}"}
        page = httpx.get(
            f"{self.http_url}/metrics", headers=headers, timeout=TIMEOUT_S, trust_env=False, verify=self.tls or True
        )
        lines = page.raise_for_status().text.splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"{metric}{{"))


@contextmanager
def routers_of(cluster: LocalCluster, count: int) -> Iterator[list[Router]]:
    """Yield ``count`` routers, the first of which is the cluster's own. The others run during the block."""
    arguments = ["holdfast_router", "--formation", str(cluster.formation)]
    arguments += ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--resp", "127.0.0.1:0"]
    tls, secure = None, ""
    if authority := cluster.authority:
        tls, secure = client_context(str(authority)), "s"
        arguments += ["--tls-ca", str(authority), "--tls-cert", str(authority.with_name("router.pem"))]
        arguments += ["--tls-key", str(authority.with_name("router-key.pem"))]
    routers, processes = [Router(cluster.router.pid, cluster.url, cluster.http_url, cluster.resp_address, tls)], []
    try:
        for number in range(2, count + 1):
            log = cluster.directory / "logs" / f"router-{number}.log"
            processes.append(process := ServerProcess(f"router {number}", arguments, log, cluster.guardian))
            process.start()
            found = process.await_listening(time.monotonic() + TIMEOUT_S)
            urls = f"holdfast{secure}://{found['address']}", f"http{secure}://{found['http']}"
            routers.append(Router(process.pid, *urls, found["resp"], tls))
        yield routers
    finally:
        for process in processes:
            process.kill()
