"""Five or three independent in-memory Redis servers for Redlock, with pottery as the client."""

from __future__ import annotations

from functools import partial
from typing import ClassVar

from holdfast.cluster.forming import free_ports

from .base import Kind, Peer, Target
from .redis import redis_server, redis_version, serves


class Redlock(Peer):
    name = "redlock"
    title = "Redlock over 5 Redis"
    kinds = (Kind("pottery", "pottery_redlock", needs=("pottery",), workers_max=64, library="pottery"),)
    needs: ClassVar = {"redis-server": "redis-server"}
    masters = 5

    def start(self) -> None:
        self._ports = free_ports(self.masters, reserve=True)
        self.servers = [redis_server(self, port, ["--appendonly", "no"]) for port in self._ports]
        for server in self.servers:
            server.start()
        self.await_serving()

    def await_serving(self) -> None:
        for server, port in zip(self.servers, self._ports, strict=True):
            server.wait_until(partial(serves, port))

    def target(self, kind: Kind) -> Target:
        return {"ports": self._ports}

    def version(self) -> str:
        return redis_version(self._ports[0])


class RedlockOnThree(Redlock):
    name = "redlock-3"
    title = "Redlock over 3 Redis"
    masters = 3
