"""One Redis 7 server without a replica, either purely in memory or with every write synced to disk."""

from __future__ import annotations

import shutil
from typing import ClassVar

from holdfast.cluster.forming import free_ports
from loadtests.harness.servers import Server, query

from .base import Kind, Peer, Shape, Target, lean_kind

REDIS_PY = Kind("redis-py Lock", "redis_py", needs=("redis",), library="redis")
REDIS_PY_ALONE = Kind(
    "redis-py Lock, a process each", "redis_py_sync", needs=("redis",), shape=Shape.THREADS, waits=False, alone=True,
    library="redis",
)  # fmt: skip
LEAN = lean_kind("redis")


def redis_server(peer: Peer, port: int, persistence: list[str]) -> Server:
    """Create a Redis server without starting it. Snapshots and log rewrites are disabled."""
    directory = peer.directory / str(port)
    directory.mkdir()
    command = [shutil.which("redis-server") or "redis-server", "--bind", "127.0.0.1", "--port", str(port)]
    command += ["--dir", str(directory), "--save", "", "--auto-aof-rewrite-percentage", "0", *persistence]
    return Server(command, directory / "log", peer.guardian)


def serves(port: int) -> bool:
    return query(port, b"PING\r\n") == b"+PONG\r\n"


def redis_version(port: int) -> str:
    lines = query(port, b"INFO server\r\n").decode().splitlines()
    return next(line.partition(":")[2] for line in lines if line.startswith("redis_version:"))


class RedisInMemory(Peer):
    name = "redis"
    title = "Redis in memory"
    kinds = (LEAN, REDIS_PY, REDIS_PY_ALONE)
    needs: ClassVar = {"redis-server": "redis-server"}
    persistence: ClassVar[list[str]] = ["--appendonly", "no"]

    def start(self) -> None:
        (self._port,) = free_ports(1, reserve=True)
        self.servers = [redis_server(self, self._port, self.persistence)]
        self.servers[0].start()
        self.await_serving()

    def await_serving(self) -> None:
        self.servers[0].wait_until(lambda: serves(self._port))

    def target(self, kind: Kind) -> Target:
        return {"ports": [self._port]}

    def version(self) -> str:
        return redis_version(self._port)


class RedisOnDisk(RedisInMemory):
    name = "redis-aof"
    title = "Redis, appendfsync always"
    persistence: ClassVar = ["--appendonly", "yes", "--appendfsync", "always"]
