"""Behind a proxy that offers HTTP/2, all of a client's requests may share one connection, which can go silent."""

from __future__ import annotations

import subprocess

import pytest

from tests.support.optional import needs

from .gateway import Link
from .workers import LEASE_S_MAX, NEEDS_ALL_LANGUAGES, Worker, for_each

pytestmark = [pytest.mark.long, NEEDS_ALL_LANGUAGES, needs("nginx")]


def test_gateway_offers_http2(gateway):
    curl = ["curl", "-s", "--cacert", gateway.folder / "ca.pem", "-o", "/dev/null", "-w", "%{http_version}"]
    assert subprocess.check_output([*curl, f"{gateway.url()}/readyz"], text=True) == "2"


def test_holder_keeps_its_lock_when_its_connections_go_silent(clients, cluster, gateway):
    def scenario(client):
        with Link(gateway) as link, Worker(client, cluster, link.url, **gateway.trust()) as worker:
            worker.await_grant()
            worker.keeps_lock(1.5)  # until it has a stream
            link.silence(requests=True)
            worker.keeps_lock(LEASE_S_MAX)
            worker.releases()

    for_each(clients, scenario)
