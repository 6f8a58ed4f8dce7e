"""Servers that start while certificates are outside their validity wait, and go on once they are valid."""

from __future__ import annotations

import asyncio
import subprocess

import pytest

from holdfast.cluster import LocalCluster, Shape
from holdfast.cluster.certificates import make_certificates
from tests.support.polling import wait_until
from tests.support.ports import free_addresses
from tests.system.integration.running import HOLDFAST, formation

pytestmark = pytest.mark.long


async def create_token(cluster):
    async with cluster.admin() as admin:
        return (await admin.create_join_token()).token


@pytest.mark.parametrize("server", ["router", "node"])
def test_server_that_starts_with_expired_certificates_waits_for_their_renewal(tmp_path, server):
    with LocalCluster(tmp_path / "cluster", shape=Shape(1, 1, 1), tls=True, history_size=0) as cluster:
        tls, name, log = cluster.authority.parent, formation(cluster)["cluster"], tmp_path / "log"
        (tmp_path / "token").write_text(asyncio.run(create_token(cluster)))
        make_certificates(tls, name, [1], days=0)
        cluster.restart(1)
        address = formation(cluster)["nodes"][0][1]
        command = ["router", "--http", "", "--grpc", ""] if server == "router" else ["node", "run", "--data", "data"]
        command += ["--listen", *free_addresses(1), "--join", address, "--join-token-file", "token"]
        command += ["--tls-cert", tls / f"{server}.pem", "--tls-key", tls / f"{server}-key.pem"]
        command += ["--tls-ca", cluster.authority]
        with (
            log.open("w") as file,
            subprocess.Popen([HOLDFAST, *command], cwd=tmp_path, stdout=file, stderr=file) as run,
        ):
            try:
                wait_until(lambda: "certificate has expired" in log.read_text(), "the reason")
                make_certificates(tls, name, [1])
                wait_until(lambda: '"listening"' in log.read_text() or run.poll() is not None, "the start", 60)
                assert run.poll() is None, log.read_text()
            finally:
                run.kill()
