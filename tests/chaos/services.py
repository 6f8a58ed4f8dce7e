"""A chaos cluster in which each host is a machine with several nodes, and each router has several processes."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Final, cast

from holdfast.admin import connect
from holdfast.cluster import ClusterError, ClusterStatus, ServerProcess, Shape
from holdfast_common.protocol.admin.cluster import ClusterInfo
from holdfast_common.protocol.machines import host_of
from holdfast_shard.siblings import process_directories

from .cluster import NODE_HOSTS, NODES, ChaosCluster
from .network import Network
from .service import Service

SETTLE_S: Final = 300.0


class ServiceCluster(ChaosCluster):
    """A cluster with two routers, whose ``nodes`` are the machines' node services, by host.

    The nodes of a machine advertise the address of its network namespace, which makes it a failure domain.
    """

    links: Network
    unit = "machine"

    def __init__(self, data: Path, processes: int, *, links: Network, clocks: Path | None, slow_disks: bool) -> None:
        shape = Shape(groups=processes)  # Each node then has a replica.
        super().__init__(data, shape=shape, links=links, routers=2, clocks=clocks, slow_disks=slow_disks)
        self._count = processes

    def start(self, timeout_s: float = 60.0) -> None:
        """Start single processes, and raise their number as ``docs/operations/deploy.md`` describes."""
        super().start(timeout_s)
        try:
            token = asyncio.run(self._create_token())
            for host, node in list(self.nodes.items()):
                _terminate(node, timeout_s)
                self._start_machine(host, token, timeout_s)
                self.ready(timeout_s, all_nodes=True)
            self._router, self._second = (self._raise_router(router, timeout_s) for router in self.routers)
            count = NODES * self._count
            asyncio.run(self._until(lambda state: state.settled and len(state.nodes) == count and _is_spread(state)))
        except BaseException:
            self.stop()
            raise

    async def until_spread(self) -> None:
        await self._until(_is_spread)

    def add_node(self, join_token: str, *, replaces: int | None = None, timeout_s: float = 30.0) -> int:
        host = replaces or min(set(NODE_HOSTS) - self.nodes.keys())
        self._start_machine(host, join_token, timeout_s)
        return host

    def node_host(self, number: int) -> int:
        return number

    def data_of(self, number: int) -> Path:
        return self.directory / f"node-{number}"

    def members(self, number: int) -> dict[int, Path]:
        if not isinstance(service := self.nodes.get(number), Service):
            return super().members(number)
        directories = process_directories(self.data_of(number))
        return {line["node"]: directories[process] for process, line in service.children().items()}

    def leaders(self) -> dict[int, int]:
        hosts = {node: host for host in list(self.nodes) for node in self.members(host)}
        return {group: hosts[node] for group, node in super().leaders().items() if node in hosts}

    def failure(self, number: int) -> int | None:
        return cast(Service, self.nodes[number]).failure()

    def child_pids(self) -> list[int]:
        services = cast(list[Service], [*self.nodes.values(), *self.routers])
        return [line["pid"] for service in services for line in service.children(since_start=True).values()]

    def _not_ready_reason(self, status: ClusterStatus, all_nodes: bool) -> str:
        down = {node for host in list(self.nodes) for node in self.members(host)}
        down -= {node.node for node in status.nodes if node.up}
        reason = f"nodes {sorted(down)} do not respond" if down and all_nodes else ""
        return super()._not_ready_reason(status, all_nodes=False) or reason

    def _join_option(self) -> list[str]:
        return ["--join", ",".join(map(self.links.reach, NODE_HOSTS))]

    def _disk_of(self, host: int) -> list[str]:
        here = Path(__file__).parent
        path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), f"{here}/slow_children", f"{here}/../.."]))
        return ["env", f"PYTHONPATH={path}", f"SYNC_DELAY_FILE={self._delay_file(host)}"]

    def _start_machine(self, host: int, token: str, timeout_s: float) -> None:
        data = self.data_of(host)
        token_file = data.with_suffix(".token")
        token_file.write_text(token)
        arguments = ["holdfast_shard", "node", "--data", str(data), "--advertise", self.links.reach(host)]
        arguments += [*self.node_arguments(host), *self._join_option(), "--join-token-file", str(token_file)]
        log, prefix = self._log_path(data.name), self.node_prefix(host)
        self.nodes[host] = Service(f"{self.unit} {host}", arguments, log, self.guardian, prefix, self._count)
        self.restart(host, timeout_s)

    def _raise_router(self, router: ServerProcess, timeout_s: float) -> Service:
        _terminate(router, timeout_s)
        arguments = router.arguments + ([] if "--join" in router.arguments else self._join_option())
        prefix = self.links.prefix(self.host_of(router))
        service = Service(router.name, arguments, router.log, self.guardian, prefix, self._count)
        self.restart_one(service, timeout_s)
        return service

    async def _create_token(self) -> str:
        async with self.admin() as admin:
            return (await admin.create_join_token()).token

    async def _until(self, is_done: Callable[[ClusterInfo], bool]) -> None:
        async with connect(self.urls, self.operator_key, timeout=SETTLE_S) as admin:
            if not is_done(state := await admin.wait_until(is_done, SETTLE_S)):
                raise ClusterError(f"the voters are not spread over the machines after {SETTLE_S:g} s: {state}")


def _terminate(process: ServerProcess, timeout_s: float) -> None:
    process.signal(signal.SIGTERM)
    process.wait(time.monotonic() + timeout_s)
    process.kill()


def _is_spread(state: ClusterInfo) -> bool:
    """Return whether no replica is moving, and each group with several voters survives the loss of any machine."""
    hosts = {node.node: host_of(node.address) for node in state.nodes}
    return all(
        not group.learners
        and len(group.voters) % 2
        and max(Counter(map(hosts.get, group.voters)).values()) <= max(len(group.voters) // 2, 1)
        for group in state.groups
    )
