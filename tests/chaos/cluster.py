"""A local cluster with several routers, in which each node has its own network links and clock."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Final

from holdfast.cluster import LocalCluster, ServerProcess, Shape
from holdfast.errors import HoldfastError
from holdfast_common.protocol.status import ClusterStatus
from holdfast_common.servers.health import find_lagging
from loadtests.harness import slow_node
from tests.support.polling import wait_until

from .network import HUB, Links

NODES: Final = 3
SECOND_ROUTER: Final = NODES + 1
"""The host number of the second router. The first router runs on the hub, with the clients."""
NODE_HOSTS: Final = (*range(1, NODES + 1), SECOND_ROUTER + 1)
"""The hosts for nodes. One of them is always free for a node that joins."""
DRIFTING: Final = 2
"""The host whose clocks all run fast, within the permitted drift."""
DRIFT: Final = 1.003
JUMPING: Final = 3
"""The host whose wall clock jumps."""
CLOCK_FILE: Final = "wall-clock"


def libfaketime() -> Path | None:
    return next(iter(sorted(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"))), None)


class ChaosCluster(LocalCluster):
    """A local cluster whose network links and clocks can be faulted.

    ``links`` is set up and torn down with the cluster; without it, all processes use the loopback interface.
    ``routers`` is 1 or 2, and the second router runs on its own host. With ``clocks``, libfaketime makes one node's
    clocks drift and lets another node's wall clock jump. With ``slow_disks``, the nodes' syncs can be delayed.
    """

    unit = "node"
    """The word for an entry of ``nodes``, which is what fails as a whole."""

    def __init__(
        self,
        data: Path | None = None,
        *,
        shape: Shape | None = None,
        links: Links | None = None,
        routers: int = 1,
        clocks: Path | None = None,
        slow_disks: bool = False,
    ) -> None:
        super().__init__(data, shape=shape)
        self.links = links
        self._router_count = routers
        self._clocks = clocks
        self._slow_disks = slow_disks
        self._second: ServerProcess | None = None
        self._second_address = ""
        self._second_fronts: dict[str, str] = {}
        self._hosts = {number: number for number in range(1, NODES + 1)}
        self._joining = 0
        """The host of the node that has joined last, or is joining."""
        self._tenant_key = ""
        self.flooder_keys: list[str] = []

    @property
    def api_key(self) -> str:
        """The key of the tenant whose calls are judged. By default this is the tenant that the cluster began with."""
        return self._tenant_key or super().api_key

    def use_tenant(self, api_key: str) -> None:
        self._tenant_key = api_key

    @property
    def routers(self) -> list[ServerProcess]:
        return [self.router, *([self._second] if self._second is not None else [])]

    @property
    def urls(self) -> str:
        """One URL that lists all routers."""
        return ",".join([self.url, *([self._second_address] if self._second is not None else [])])

    @property
    def router_addresses(self) -> list[dict[str, str]]:
        """The HOST:PORT of each interface of both routers, in a cluster with links."""
        first = {"sdk": self.url, "http": self.http_url, "grpc": self.grpc_address, "resp": self.resp_address}
        second = {"sdk": self._second_address, **self._second_fronts}
        return [{interface: url.rpartition("//")[2] for interface, url in first.items()}, second]

    def start(self, timeout_s: float = 30.0) -> None:
        if self._clocks is not None:
            self.turn_clock("+0")
        if self.links is not None:
            self.links.make()
        super().start(timeout_s)
        if self._router_count == 2:
            self._start_second()

    def stop(self) -> None:
        if self._second is not None:
            self._second.kill()
        super().stop()
        if self.links is not None:
            self.links.unmake()

    def node_addresses(self, count: int) -> list[str]:
        if self.links is None:
            return super().node_addresses(count)
        return [self.links.reach(host) for host in ([self._joining] if self._joining else range(1, count + 1))]

    def add_node(self, join_token: str, *, replaces: int | None = None, timeout_s: float = 30.0) -> int:
        free = min(set(NODE_HOSTS) - set(self.node_hosts))
        self._joining = free if replaces is None else self.node_host(replaces)
        number = super().add_node(join_token, replaces=replaces, timeout_s=timeout_s)
        self._hosts[number] = self._joining
        return number

    def node_host(self, number: int) -> int:
        return self._hosts.get(number, self._joining)

    @property
    def node_hosts(self) -> list[int]:
        """The hosts that have a node."""
        return sorted(set(map(self.node_host, list(self.nodes))))

    def data_of(self, number: int) -> Path:
        return self.directory / self._local_nodes()[number].name

    def members(self, number: int) -> dict[int, Path]:
        """Return the nodes that an entry of ``nodes`` runs, with their data directories."""
        return {number: self.data_of(number)}

    def leaders(self) -> dict[int, int]:
        """Return the entry of ``nodes`` that leads each group."""
        return self.status().leaders()

    def await_caught_up(self, timeout_s: float) -> None:
        """Wait until every voter has applied the entries that are committed now."""
        first: ClusterStatus | None = None

        def has_caught_up() -> bool:
            nonlocal first
            try:
                status = self.status()
            except HoldfastError:
                return False
            if not all(node.up for node in status.nodes):
                return False
            first = first or status
            return not any(find_lagging(first, status))

        wait_until(has_caught_up, "the replicas to catch up", timeout_s, interval_s=0.2)

    def failure(self, number: int) -> int | None:
        """Return the code with which a node of this entry of ``nodes`` has exited, or None if all are running."""
        return self.nodes[number].exit_code()

    def child_pids(self) -> list[int]:
        """Return the ids of the nodes and routers that a parent process runs."""
        return []

    async def until_spread(self) -> None:
        """Wait until no machine has half of a group's voters, which a machine with one node never has."""

    def node_prefix(self, number: int) -> list[str]:
        host = self.node_host(number)
        # The disk's wrapper comes last, because it runs the node in its own process.
        disk = self._disk_of(host) if self._slow_disks else []
        return [*(self.links.prefix(host) if self.links is not None else []), *self._clock_of(host), *disk]

    def node_arguments(self, number: int) -> list[str]:
        if self.links is None:
            return []
        host = self.node_host(number)
        if self.links.listen(host) == self.links.reach(host):
            return ["--plaintext"]
        return ["--plaintext", "--listen", self.links.listen(host), "--advertise", self.links.reach(host)]

    def router_arguments(self) -> list[str]:
        return ["--plaintext"] if self.links is not None else []

    def restart_one(self, router: ServerProcess, timeout_s: float = 30.0) -> None:
        """Restart ``router`` at the same address."""
        router.kill()
        router.start()
        router.await_listening(time.monotonic() + timeout_s)

    def turn_clock(self, offset: str) -> None:
        """Offset the jumping node's wall clock by ``offset``, in libfaketime's notation. This takes up to a second."""
        part = self.directory.with_name(f"{CLOCK_FILE}.part")
        part.write_text(offset + "\n")
        part.replace(part.with_name(CLOCK_FILE))

    def delay_syncs(self, host: int, seconds: float) -> None:
        """Make each further sync on ``host`` take ``seconds`` longer."""
        assert self._slow_disks, "this fault needs slow_disks"
        self._delay_file(host).write_text(str(seconds))

    def _delay_file(self, host: int) -> Path:
        return self.directory.with_name(f"sync-delay-{host}").absolute()

    def _disk_of(self, host: int) -> list[str]:
        return [sys.executable, slow_node.__file__, str(self._delay_file(host))]

    def _clock_of(self, host: int) -> list[str]:
        if self._clocks is None or host not in (DRIFTING, JUMPING):
            return []
        clock = ["env", f"LD_PRELOAD={self._clocks}"]
        if host == DRIFTING:
            return [*clock, f"FAKETIME=+0 x{DRIFT}"]
        file = self.directory.with_name(CLOCK_FILE).absolute()
        # What is promised is that jumps of the *wall* clock do not matter; the monotonic one has none to begin with.
        settings = ["FAKETIME_CACHE_DURATION=1", "FAKETIME_DONT_FAKE_MONOTONIC=1"]
        # libfaketime would still convert monotonic timeouts, so that a thread spins while it waits for the GIL.
        settings.append("FAKETIME_FORCE_MONOTONIC_FIX=0")
        return [*clock, f"FAKETIME_TIMESTAMP_FILE={file}", *settings]

    def _start_second(self) -> None:
        listen = self.links.listen(SECOND_ROUTER) if self.links is not None else "127.0.0.1:0"
        prefix = self.links.prefix(SECOND_ROUTER) if self.links is not None else []
        arguments = ["holdfast_router", "--formation", str(self.formation), *self._join_option()]
        if self.links is None:
            arguments += ["--http", ""]
        else:
            for interface in ("http", "grpc", "resp"):
                address, self._second_fronts[interface] = self.links.add_port(SECOND_ROUTER)
                arguments += [f"--{interface}", address]
        arguments += [*self.router_arguments(), "--listen", listen]
        log = self.directory / "logs" / "router-2.log"
        second = self._second = ServerProcess("router 2", arguments, log, self.guardian, prefix)
        second.start()
        second.arguments[-1] = str(second.await_listening(time.monotonic() + 30.0)["address"])
        self._second_address = self.links.reach(SECOND_ROUTER) if self.links is not None else second.arguments[-1]

    def host_of(self, router: ServerProcess) -> int:
        return HUB if router is self.router else SECOND_ROUTER
