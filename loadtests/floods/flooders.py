"""The process that sends one flood. It creates new tenants, so that no flood inherits the rate debt of another."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import secrets
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from functools import partial
from multiprocessing.connection import Connection
from typing import NamedTuple

import holdfast
from holdfast.cluster import LocalCluster
from holdfast_common.protocol.tenants import PLANS

from .catalogue import INTERFACES, KINDS, Flood
from .line import WATCHED, Line, Request, Tally

SETTLE_S = 0.3
"""The time that a new tenant needs to reach the router and the groups."""
OPENING_MAX = 100
"""The number of connections that are being opened at the same time."""
OPENING_S_MAX = 20.0
RETRY_S = 0.1
CHANGE_EVERY_S = 0.05


class Sender(NamedTuple):
    """A tenant's key, the address that it floods, and the address from which it connects, if that matters."""

    key: str
    router: tuple[str, int]
    source: tuple[str, int] | None = None


class Flooders:
    """The connections of all tenants of a flood. They open first, and then begin to send at the same moment.

    A connection waits for ``pause_s`` before it replaces a request or connects again, which limits the flood's rate.
    """

    def __init__(self, cluster: LocalCluster, flood: Flood, pause_s: float = 0.0) -> None:
        self.tally = Tally()
        self._cluster = cluster
        self._kind, self._interface = KINDS[flood.kind], INTERFACES[flood.interface]
        self._pause_s = pause_s
        self._tenants = flood.tenants
        self._opening = asyncio.Semaphore(OPENING_MAX)
        self._all_open, self._begun = asyncio.Event(), asyncio.Event()

    @contextlib.asynccontextmanager
    async def flooding(self, senders: Sequence[Sender] = ()) -> AsyncIterator[None]:
        """Send the flood during the block. If the connections do not open in time, begin with those that have.

        ``senders`` has one item for each of the flood's tenants. By default, new tenants flood the cluster's router.
        """
        async with asyncio.TaskGroup() as group:
            senders = senders or await self._create_tenants()
            tasks = [group.create_task(work) for sender in senders for work in self._work(sender)]
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._all_open.wait(), OPENING_S_MAX)
            self.tally.served = self.tally.refused = 0
            self._begun.set()
            yield
            for task in tasks:
                task.cancel()

    async def _create_tenants(self) -> list[Sender]:
        plan, shares = ("free", self._tenants) if self._kind.is_refused else ("standard", 1)
        rate, burst = PLANS[plan].quotas.rate // shares, PLANS[plan].quotas.burst // shares
        async with self._cluster.admin() as admin:
            names = [f"flooder-{secrets.token_hex(6)}" for _ in range(self._tenants)]
            keys = [(await admin.create_tenant(name, plan=plan, rate=rate, burst=burst)).api_key for name in names]
        await asyncio.sleep(SETTLE_S)
        # Each tenant has its own address. The first shares that of the quiet tenant, as behind a gateway.
        router = self._interface.address(self._cluster)
        return [Sender(key, router, (f"127.0.0.{number}", 0)) for number, key in enumerate(keys, 1)]

    def _work(self, sender: Sender) -> Iterator[Coroutine[object, object, None]]:
        """Yield the coroutines of one tenant."""
        line, key = self._interface.line, _spoiled(sender.key) if self._kind.request is Request.LOGIN else sender.key
        new_line = partial(line, key, line.encode(self._kind.request, key), self.tally)
        for _ in range(self._kind.connections // self._tenants):
            yield self._keep_connected(new_line, sender)
        if self._kind.request is Request.WATCH:
            yield self._change_watched_lock(key)

    async def _keep_connected(self, new_line: Callable[[], Line], sender: Sender) -> None:
        while True:
            with contextlib.closing(await self._open(new_line, sender)) as line:
                self.tally.connections += 1
                if self.tally.connections == self._kind.connections:
                    self._all_open.set()
                await self._begun.wait()
                if self._kind.depth:
                    line.repeat(self._kind.depth, self._pause_s)
                await line.closed.wait()
            self.tally.connections -= 1
            if self._pause_s:
                await asyncio.sleep(self._pause_s)

    async def _open(self, new_line: Callable[[], Line], sender: Sender) -> Line:
        """Open a connection, and start its watch if the flood has watches. Retry until that succeeds."""
        loop = asyncio.get_running_loop()
        while True:
            with contextlib.suppress(OSError):  # A link without a route gives no ConnectionError.
                async with self._opening:
                    _, line = await loop.create_connection(new_line, *sender.router, local_addr=sender.source)
                    with contextlib.ExitStack() as unless_opened:
                        unless_opened.callback(line.close)
                        await line.await_greeting()
                        if self._kind.depth or await line.send_once():
                            unless_opened.pop_all()
                            return line
            await asyncio.sleep(RETRY_S)

    async def _change_watched_lock(self, key: str) -> None:
        async with holdfast.connect(self._cluster.url, key, timeout=30) as client:
            await self._begun.wait()
            while True:
                with contextlib.suppress(holdfast.HoldfastError):  # Only the quiet tenant must have no error.
                    async with client.lock(WATCHED):
                        await asyncio.sleep(CHANGE_EVERY_S)
                await asyncio.sleep(CHANGE_EVERY_S)


def _spoiled(key: str) -> str:
    """Return a key with the same id and a wrong secret."""
    return key[:-16] + key[-16:].swapcase()[::-1]


async def run_flood(pipe: Connection, cluster: LocalCluster, flood: Flood) -> None:
    """Send a message when the flood begins, and its tally on request."""
    flooders = Flooders(cluster, flood)
    async with flooders.flooding():
        gc.freeze()  # Collections would scan the thousands of connections again and again.
        pipe.send("begun")
        await asyncio.to_thread(pipe.recv)
        pipe.send(flooders.tally)
