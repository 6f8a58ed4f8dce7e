"""Routers and ``key recover`` keep working when no node of their formation file is left."""

import asyncio
import json
import os

import pytest

from holdfast.cluster import LocalCluster, Shape
from holdfast_common.protocol.security.tls import Certificates, TlsFiles
from holdfast_common.servers.formation import read_formation
from holdfast_router.process import Router
from tests.support.polling import until
from tests.system.integration.running import holdfast as run

pytestmark = pytest.mark.long


def test_routers_follow_the_cluster_to_nodes_that_are_not_in_the_formation(tmp_path):
    with LocalCluster(tmp_path, shape=Shape(1, 1, 1), tls=True) as cluster:
        files = TlsFiles(
            *(cluster.authority.with_name(f"{name}.pem") for name in ("router", "router-key", "authority"))
        )

        def command(*arguments):
            done = run(*arguments, "--json", environment={**os.environ, **cluster.environment})
            assert done.returncode == 0, done.stderr
            return json.loads(done.stdout)

        async def start_router(join):
            router = Router(read_formation(cluster.formation), Certificates(files), join=join)
            try:
                await until(lambda: router.is_fully_ready, 30)
            finally:
                await router.close()

        token = command("node", "token")["token"]
        cluster.add_node(token)
        (newcomer,) = command("node", "remove", "1", "--yes", "--timeout", "1m")["nodes"]
        assert [node["node"] for node in command("status")["nodes"]] == [newcomer["node"]] == [2]
        assert "set its --join option" in str(command("status"))

        cluster.kill(1)
        asyncio.run(start_router([newcomer["address"]]))
        tls = "--tls-cert", str(files.certificate), "--tls-key", str(files.key), "--tls-ca", str(files.ca)
        assert command("key", "recover", "--formation", str(cluster.formation), "--join", newcomer["address"], *tls)

        # Another node with the address in the formation is enough, although it has only the shared name.
        cluster.add_node(token, replaces=1)
        asyncio.run(start_router([]))
