"""A simulated network whose connections deliver in order, but possibly late, fragmented or truncated.

A connection has two halves, and data that one half writes arrives at the other after the link's delay. While a link is
cut, written data is buffered as in a kernel, and arrives some time after the link is restored. A reset delivers part of
the data in flight, possibly ending in the middle of a message, and each end notices it at a different time. An old
connection may therefore keep delivering for seconds alongside its replacement. Unlike TCP, links between nodes may also
drop or duplicate individual writes, which the Raft engine must tolerate.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tests.simulation.connection import Half, Path
from tests.simulation.geography import NEAR, Geography
from tests.simulation.loop import Process

if TYPE_CHECKING:
    from tests.simulation.world import World

SERVICE = "nodes"
"""The host name that stands for all running nodes, like a headless service."""
SYN_RETRY_S = 1.0
RESET_SPREAD_S = 2.0
"""The maximum time between the two ends of a connection noticing a reset."""


class Server:
    def __init__(self, network: Network, address: tuple[str, int]) -> None:
        self._network = network
        self._address = address
        self.sockets = [self]

    def getsockname(self) -> tuple[str, int]:
        return self._address

    def close(self) -> None:
        self._network.listeners.pop(self._address, None)


class Network:
    def __init__(self, world: World) -> None:
        self.world = world
        self.listeners: dict[tuple[str, int], tuple[Process, Callable[[], asyncio.Protocol]]] = {}
        self.down: set[str] = set()
        """The machines without power, which do not respond at all, not even with a reset."""
        self.forwarded: dict[tuple[str, int], tuple[str, int]] = {}
        """The node's own host and port behind each address of a shared machine. Each node thus has its own links."""
        self._paths: dict[tuple[str, str], Path] = {}
        self._cut_causes: dict[tuple[str, str], set[object]] = {}
        self._halves: dict[Half, None] = {}
        self._unheard: dict[Half, None] = {}
        self._port = 40_000
        self.geography = NEAR
        self._stale_until: dict[tuple[str, str], float] = {}
        """The time until which one machine resolves the name of another to an address that no longer responds."""

    def place(self, geography: Geography) -> None:
        """Set the distance and the bandwidth of all paths."""
        self.geography = geography
        for path in self._paths.values():
            path.place(geography)

    def path(self, source: str, target: str) -> Path:
        path = self._paths.get((source, target))
        if path is None:
            path = self._paths[source, target] = Path(self.world, source, target)
        return path

    # Connecting.

    def resolve(self, name: str) -> list[str]:
        """Return the hosts that a name stands for. ``SERVICE`` stands for all nodes that listen."""
        if name != SERVICE:
            return [name]
        hosts = sorted({host for host, _ in self.listeners if host.startswith("node")})
        if not hosts:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return hosts

    def listen(self, process: Process, factory: Callable[[], asyncio.Protocol], host: str, port: int) -> Server:
        if (host, port) in self.listeners:
            raise OSError(98, "address already in use")
        self.listeners[host, port] = (process, factory)
        return Server(self, (host, port))

    async def connect(
        self, process: Process, factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> tuple[Half, asyncio.Protocol]:
        done: asyncio.Future[tuple[Half, asyncio.Protocol]] = process.loop.create_future()
        self._port += 1
        host, port = self.forwarded.get((host, port), (host, port))
        if self.world.now >= self._stale_until.get((process.host, host), 0.0):
            self._syn(process, factory, (process.host, self._port), (host, port), done)
        return await done

    def _syn(self, process: Process, factory: Any, mine: tuple[str, int], theirs: tuple[str, int], done: Any) -> None:
        if done.done() or not process.alive:
            return
        there, back = self.path(mine[0], theirs[0]), self.path(theirs[0], mine[0])
        if there.cut or back.cut or theirs[0] in self.down:
            self.world.at(self.world.now + SYN_RETRY_S, self._syn, process, factory, mine, theirs, done)
            return
        at = self.world.now + there.delay_s()
        self.world.at(at, self._syn_arrives, process, factory, mine, theirs, done)

    def _syn_arrives(
        self, process: Process, factory: Any, mine: tuple[str, int], theirs: tuple[str, int], done: Any
    ) -> None:
        back = self.world.now + self.path(theirs[0], mine[0]).delay_s()
        listener = self.listeners.get(theirs)
        if listener is None or not listener[0].alive:
            self.world.at(back, process.call, _refuse, done)
            return
        server, accept = listener
        if self.geography.has_tls:
            back += self.geography.round_trip_s(mine[0], theirs[0])
        noisy = mine[0].startswith("node") and theirs[0].startswith("node")
        near = Half(self, process, mine, theirs, noisy=noisy)
        far = Half(self, server, theirs, mine, noisy=noisy)
        near.peer, far.peer = far, near
        self._halves[near] = self._halves[far] = None
        far.last_arrival = back
        server.call(lambda: far.open(accept()))
        self.world.at(back, process.call, _established, near, factory, done)

    # Faults.

    def halves(self, source: str, target: str) -> list[Half]:
        return [half for half in self._halves if half.mine[0] == source and half.theirs[0] == target]

    def reset(self, source: str, target: str) -> None:
        """Reset every connection between two machines, interrupting the data that ``source`` writes."""
        chance = self.path(source, target).chance
        for half in self.halves(source, target):
            half.reset(chance.random() * (RESET_SPREAD_S if chance.random() < 0.3 else 0.01))

    @property
    def cuts(self) -> frozenset[tuple[str, str]]:
        return frozenset(ends for ends, path in self._paths.items() if path.cut)

    def is_worse_than(self, round_trip_s: float) -> bool:
        """Return whether any path loses writes or can have a longer round trip, apart from its usual jitter."""
        return any(path.loss or 2 * (path.distance_s + path.slow_s) > round_trip_s for path in self._paths.values())

    @property
    def troubled(self) -> bool:
        """Whether any path is cut, slow or lossy, or an address is stale. Individual connections may break anyway."""
        if any(self.world.now < until for until in self._stale_until.values()):
            return True
        return any(path.cut or path.slow_s or path.loss for path in self._paths.values())

    def cut(self, source: str, target: str, cause: object = None) -> None:
        self._cut_causes.setdefault((source, target), set()).add(cause)
        self.path(source, target).cut = True

    def mend(self, source: str, target: str, cause: object = None) -> None:
        """End the cut with this cause, if it still lasts. The path works again when it has no other cut."""
        path, causes = self.path(source, target), self._cut_causes.get((source, target), set())
        causes.discard(cause)
        if path.cut and not causes:
            path.cut = False
            for half in list(self._halves):
                if half.path is path:
                    half.mended()

    def change_address(self, host: str, stale_s: float) -> None:
        """Give a host a new address. It can dial at once, but the others dial its old one for up to ``stale_s``."""
        for (source, target), path in self._paths.items():
            if target == host:
                self._stale_until[source, host] = self.world.now + stale_s * path.chance.uniform(0.7, 1.0)

    def calm(self) -> None:
        """Restore all paths and remove their distance, so that data arrives promptly and exactly once."""
        self.place(NEAR)
        self._cut_causes.clear()
        for (source, target), path in self._paths.items():
            self.mend(source, target)
            path.slow_s = path.loss = path.repeats = 0.0

    def died(self, process: Process, *, power: bool) -> None:
        """Close a dead process's connections. Its peers are notified unless the machine has lost power."""
        for address in [address for address, (owner, _) in self.listeners.items() if owner is process]:
            del self.listeners[address]
        for half in [half for half in self._halves if half.process is process]:
            self.forget(half)
            if power:
                self._unheard[half.peer] = None
            else:
                half.tell()
        if power:
            self.down.add(process.host)

    def boot(self, host: str) -> None:
        """Restore a machine's power. The machine resets the connections that existed before."""
        self.down.discard(host)
        unheard, self._unheard = self._unheard, {}
        for half in unheard:
            if half.theirs[0] in self.down:
                self._unheard[half] = None
            else:
                half.peer.tell()

    def unheard(self, half: Half) -> None:
        """Handle data that arrived for a connection that no longer exists."""
        if half.theirs[0] in self.down:
            self._unheard[half] = None
        else:
            half.peer.tell()

    def forget(self, half: Half) -> None:
        if not half.stalled:
            self._halves.pop(half, None)


def _refuse(done: asyncio.Future[Any]) -> None:
    if not done.done():
        done.set_exception(ConnectionRefusedError(111, "connection refused"))


def _established(half: Half, factory: Callable[[], asyncio.Protocol], done: asyncio.Future[Any]) -> None:
    if done.done():
        half.abort()
        return
    protocol = factory()
    half.open(protocol)
    done.set_result((half, protocol))
