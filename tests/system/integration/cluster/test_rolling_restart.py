"""The manual's rolling restart of three machines with two routers each, under clients that hold and wait."""

from __future__ import annotations

import asyncio
import contextlib
import re
import sys

import httpx
import pytest

import holdfast
from tests.support.agent import AgentProcess
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.system.integration.deployment.test_node_processes import HOSTS, WAIT_S, Machines, machines

__all__ = ["machines"]

pytestmark = [
    pytest.mark.long,
    pytest.mark.soak,
    pytest.mark.timeout(900),
    pytest.mark.skipif(sys.platform != "linux", reason="processes needs Linux"),
]

LOCKS, CLIENTS_PER_LOCK, PROCESSES = 100, 3, 2
SETTLING_S = 120


class Routers:
    """A router service on each machine."""

    def __init__(self, machines: Machines) -> None:
        self._machines = machines
        self._port, self._http = free_ports(2)
        self.url = "holdfast://" + ",".join(f"{host}:{self._port}" for host in HOSTS)

    def start(self, host: str) -> None:
        name, ports = f"router-{host}", (f"--listen={host}:{self._port}", f"--http={host}:{self._http}", "--grpc=")
        self._machines._spawn(name, "router", f"--processes={PROCESSES}", *ports)
        wait_until(lambda: len(self._machines.lines(name, "listening")) == PROCESSES, name, WAIT_S, interval_s=0.2)

    def restart_machine(self, host: str) -> None:
        self._machines.stop(f"router-{host}")
        self._machines.restart(host, 1)
        self.start(host)
        self._machines.wait_until_ready(host)

    def connections(self) -> list[int]:
        headers = {"Authorization": f"Bearer {self._machines.environment['HOLDFAST_OPERATOR_KEY']}"}
        pages = [httpx.get(f"http://{host}:{self._http}/metrics", headers=headers, timeout=WAIT_S) for host in HOSTS]
        return [int(count) for page in pages for count in re.findall(r"holdfast_connections\{.*\} (\d+)", page.text)]


@pytest.mark.guarantee
async def test_rolling_restart_keeps_locks_and_places_and_clients_spread_again(machines: Machines) -> None:
    machines.found(processes=1, groups=3)
    machines.stop("router")
    routers, key = Routers(machines), machines.environment["HOLDFAST_API_KEY"]
    for host in HOSTS:
        routers.start(host)
    async with contextlib.AsyncExitStack() as stack:
        urls = [routers.url] * 11
        for name in "ab":
            agent = AgentProcess(machines.folder / name, env=machines.environment | {"HOLDFAST_URL": routers.url})
            agent.start()
            stack.callback(agent.stop)
            urls.append(agent.url)
        turns: list[list[int]] = [[] for _ in range(LOCKS)]
        is_over = asyncio.Event()

        async def take_turn(client: holdfast.Client, number: int, place: int) -> None:
            async with client.lock(f"job/{number}", ttl=10) as lock:
                turns[number].append(place)
                await is_over.wait()
                assert lock.held

        async with asyncio.TaskGroup() as tasks:
            for index in range(LOCKS * CLIENTS_PER_LOCK):
                place, number = divmod(index, LOCKS)
                client = await stack.enter_async_context(holdfast.connect(urls[index % len(urls)], key))
                tasks.create_task(take_turn(client, number, place))
                while not turns[number] or (await client.get(f"job/{number}")).waiters < place:
                    await asyncio.sleep(0.01)
            for host in HOSTS:
                await asyncio.to_thread(routers.restart_machine, host)
            print("after the restart:", await asyncio.to_thread(routers.connections))
            await asyncio.sleep(SETTLING_S)
            shares = await asyncio.to_thread(routers.connections)
            print(f"{SETTLING_S} s later:", shares)
            assert turns == [[0]] * LOCKS
            is_over.set()
    assert turns == [list(range(CLIENTS_PER_LOCK))] * LOCKS
    assert len(shares) == len(HOSTS) * PROCESSES
    assert max(shares) <= 1.5 * sum(shares) / len(shares)
