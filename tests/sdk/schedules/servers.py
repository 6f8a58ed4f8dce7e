"""Runs a node, a router and an agent in other processes, which may use another Python than the search."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import ExitStack

from holdfast.cluster import LocalCluster, Shape
from tests.support.agent import AgentProcess
from tests.support.proxy import Proxy
from tests.support.sources import ROOT


class Servers:
    """The servers' addresses. ``urls["direct"]`` and the agent reach the router through a proxy."""

    def __init__(self, cleanup: ExitStack, python: str) -> None:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self._process = cleanup.enter_context(subprocess.Popen([python, "-m", __name__], cwd=ROOT, text=True, **pipes))
        self.api_key, self.urls = json.loads(self._process.stdout.readline())

    def reset_connections(self, path: str) -> None:
        print(path, file=self._process.stdin, flush=True)
        self._process.stdout.readline()


def serve() -> None:
    """Print the addresses, and reset the proxy that each line of the input names, until the input ends."""
    cluster = LocalCluster(shape=Shape(nodes=1, groups=2, replicas=1), history_size=0)
    with ExitStack() as cleanup:
        cleanup.callback(cluster.stop)
        cluster.start(120)
        proxies = {path: cleanup.enter_context(Proxy()) for path in ("direct", "agent")}
        router = cluster.url.removeprefix("holdfast://")
        urls = {path: f"holdfast://127.0.0.1:{proxy.forward(router)}" for path, proxy in proxies.items()}
        environment = os.environ | cluster.environment | {"HOLDFAST_URL": urls["agent"]}
        agent = AgentProcess(cluster.directory / "agent.sock", env=environment)
        agent.spawn()
        cleanup.callback(agent.stop)
        agent.wait_until_ready()
        print(json.dumps([cluster.api_key, urls | {"agent": agent.url, "rival": cluster.url}]), flush=True)
        for line in sys.stdin:
            proxies[line.strip()].reset()
            print(flush=True)


if __name__ == "__main__":
    serve()
