"""One end of a simulated connection, and the network path that its data takes."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from tests.simulation.loop import Process

if TYPE_CHECKING:
    from tests.simulation.geography import Geography
    from tests.simulation.network import Network
    from tests.simulation.world import World

DELAY_S = (20e-6, 300e-6)
"""The usual range of one-way delays, in addition to the distance."""
SPIKE_CHANCE = 0.002
SPIKE_S = 0.05
UNACKNOWLEDGED_S = 30.0
"""The time for which a kernel retransmits before it gives up on a connection."""
_IDLE_PIPE = os.pipe()
"""A real descriptor for a router that polls a socket. It never hangs up, so only the event loop reports the end."""
HIGH_WATER_BYTES = 64 << 10
SPLIT_CHANCE = 0.01

DATA, END, RESET = "data", "end", "reset"


class Path:
    """One direction between two machines."""

    def __init__(self, world: World, source: str, target: str) -> None:
        self.chance = world.stream(f"path {source} {target}")
        self.cut = False
        self.slow_s = 0.0
        self.loss = 0.0
        self.repeats = 0.0
        self._ends = source, target
        self._busy_until = 0.0
        self.place(world.network.geography)

    def place(self, geography: Geography) -> None:
        self.distance_s = geography.round_trip_s(*self._ends) / 2
        self._byte_s = geography.byte_s(*self._ends)

    def transmit(self, size: int, now: float) -> float:
        """Queue ``size`` bytes behind the data of all connections on this path, and return when they arrive."""
        self._busy_until = max(self._busy_until, now) + size * self._byte_s
        return self._busy_until + self.delay_s()

    def delay_s(self) -> float:
        chance = self.chance
        delay_s = self.distance_s + chance.uniform(*DELAY_S)
        if chance.random() < SPIKE_CHANCE:
            delay_s += chance.random() * SPIKE_S
        if self.slow_s:
            delay_s += chance.random() * self.slow_s
        return delay_s


class Item:
    __slots__ = ("data", "kind", "written_at")

    def __init__(self, kind: str, data: bytes = b"", written_at: float = 0.0) -> None:
        self.kind = kind
        self.data = data
        self.written_at = written_at

    def part(self, start: int, stop: int | None = None) -> Item:
        return Item(DATA, self.data[start:stop], self.written_at)


class Half(asyncio.Transport):
    """One end of a connection."""

    def __init__(
        self, network: Network, process: Process, mine: tuple[str, int], theirs: tuple[str, int], *, noisy: bool
    ) -> None:
        super().__init__()
        self._network = network
        self._world = network.world
        self.process = process
        self.mine = mine
        self.theirs = theirs
        self._noisy = noisy
        """Whether individual writes may be lost or duplicated, which connections between nodes must tolerate."""
        self.peer: Half
        self.path = network.path(mine[0], theirs[0])
        self._protocol: asyncio.Protocol | None = None
        self.last_arrival = 0.0
        self._flying: deque[Item] = deque()
        self._stalled: deque[Item] = deque()
        self._unsent_bytes = 0
        self.wrote = False
        """Whether this end has written any data, which may have arrived."""
        self.peer_wrote_at = 0.0
        """When the peer wrote the data that was delivered last."""
        self._ended_here = False
        """Whether this process closed the connection, or its kernel gave up on a silent peer."""
        self._held: deque[Item] = deque()
        """The items that arrived while reading was paused."""
        self._reading = True
        self._over = False
        """Whether delivery to the protocol has ended."""
        self._ending = False
        """Whether writing has ended."""
        self._paused = False
        self._doomed_s: float | None = None
        """If set, the next write is interrupted by a reset, which the writer notices after this many seconds."""

    # What protocols use.

    def open(self, protocol: asyncio.Protocol) -> None:
        self._protocol = protocol
        protocol.connection_made(self)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "socket":  # It has no family, so no options of TCP are set on it.
            return SimpleNamespace(family=None, shutdown=lambda how: self.close(), fileno=lambda: _IDLE_PIPE[0])
        return self.theirs if name == "peername" else default

    @property
    def over(self) -> bool:
        """Whether the process knows that the connection has ended."""
        return self._over

    @property
    def seems_hung_up(self) -> bool:
        """Whether the peer or the network has ended the connection. The process cannot tell which."""
        return self.is_closing() and not self._ended_here

    def is_closing(self) -> bool:
        return self._ending or self._over

    def get_write_buffer_size(self) -> int:
        return self._unsent_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Ignore the limits, because a simulated connection never pauses its writer."""

    def write(self, data: bytes) -> None:  # type: ignore[override]
        if not self._ending and not self._over:
            self.wrote = True
            self._send(Item(DATA, bytes(data), self._world.now))

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        while self._held and self._reading and not self._over:
            self._deliver(self._held.popleft())

    def close(self) -> None:
        if not self._ending and not self._over:
            self._ending = self._ended_here = True
            self._send(Item(END))
            if not self._stalled:
                self.process.call(self._lost, None)

    def abort(self) -> None:
        if not self._over:
            self._stalled.clear()
            self._unsent_bytes = 0
            if not self._ending:
                self._ending = self._ended_here = True
                self._send(Item(RESET))
            self.process.call(self._lost, None)

    @property
    def stalled(self) -> bool:
        return bool(self._stalled)

    # The way.

    def _send(self, item: Item) -> None:
        path = self.path
        if path.cut or self._stalled:
            self._stall(item)
            return
        if item.kind == DATA and self._noisy:
            if path.loss and path.chance.random() < path.loss:
                self._world.count("fault: write lost")
                return
            if path.repeats and path.chance.random() < path.repeats:
                self._world.count("fault: write repeated")
                self._fly(item.part(0))
                if self._ending:  # A reset has cut off the first copy, and no byte may follow the cut.
                    return
        self._fly(item)

    def _fly(self, item: Item) -> None:
        world = self._world
        self.last_arrival = max(self.last_arrival, self.path.transmit(len(item.data), world.now))
        self._flying.append(item)
        world.at(self.last_arrival, self._arrive, item)
        if self._doomed_s is not None and item.kind == DATA:
            self._break_off(self._doomed_s)

    def _stall(self, item: Item) -> None:
        if not self._stalled:
            self._world.at(self._world.now + UNACKNOWLEDGED_S, self._give_up, item)
        self._stalled.append(item)
        self._unsent_bytes += len(item.data)
        if self._unsent_bytes > HIGH_WATER_BYTES and not self._paused and self._protocol is not None:
            self._paused = True
            self._protocol.pause_writing()

    def _give_up(self, item: Item) -> None:
        if item in self._stalled:
            self._stalled.clear()
            self._unsent_bytes = 0
            self._ended_here = True
            self.end(TimeoutError("nothing was acknowledged"))

    def mended(self) -> None:
        if self._stalled:
            self._world.at(self._world.now + self.path.chance.random() * 0.3, self._resend)

    def _resend(self) -> None:
        if self.path.cut:
            return
        while self._stalled:
            item = self._stalled.popleft()
            self._fly(item)
            if item.kind == END:
                self.process.call(self._lost, None)
        self._unsent_bytes = 0
        if self._paused and self._protocol is not None:
            self._paused = False
            self.process.call(self._protocol.resume_writing)

    def _arrive(self, item: Item) -> None:
        if not self._flying or self._flying[0] is not item:
            return  # what was under way was lost with the connection
        self._flying.popleft()
        peer = self.peer
        if peer.process.alive and not peer._over:
            chance = self.path.chance
            if item.kind == DATA and len(item.data) > 1 and chance.random() < SPLIT_CHANCE:
                at = chance.randrange(1, len(item.data))
                peer.process.call(peer._take, item.part(0, at))
                item = item.part(at)
            peer.process.call(peer._take, item)
        elif item.kind == DATA:
            self._network.unheard(self)

    def _take(self, item: Item) -> None:
        if self._over:
            return
        if self._reading and not self._held:
            self._deliver(item)
        else:
            self._held.append(item)

    def _deliver(self, item: Item) -> None:
        if self._protocol is None:
            self._lost(None)  # given up before it was opened
        elif item.kind == DATA:
            self.peer_wrote_at = item.written_at
            self._protocol.data_received(item.data)
        elif item.kind == END:
            self._lost(None)
        else:
            self._lost(ConnectionResetError("connection reset by peer"))

    def _lost(self, error: Exception | None) -> None:
        if self._over:
            return
        self._over = self._ending = True
        self._held.clear()
        self._network.forget(self)
        if self._protocol is not None:
            self._protocol.connection_lost(error)

    # Faults.

    def end(self, error: Exception) -> None:
        """Report to the process that the kernel has detected the end of the connection."""
        if not self._over and self.process.alive:
            self.process.call(self._lost, error)

    def tell(self) -> None:
        """Send a reset to the peer, and discard the data that was still waiting to be sent."""
        self._stalled.clear()
        self._ending = False
        self._send(Item(RESET))
        self._ending = True

    def reset(self, after_s: float) -> None:
        """Reset the connection after delivering part of the data in flight, or part of the next write."""
        if self._flying:
            self._break_off(after_s)
        else:
            self._doomed_s = after_s

    def _break_off(self, after_s: float) -> None:
        self._doomed_s = None
        chance = self.path.chance
        keep = chance.randrange(len(self._flying))
        while len(self._flying) > keep:
            item = self._flying.pop()
        if item.kind == DATA and len(item.data) > 1 and chance.random() < 0.7:
            self._world.count("fault: reset in mid frame")
            self._fly(item.part(0, chance.randrange(1, len(item.data))))
        self._ending = True
        self._stalled.clear()
        error = ConnectionResetError("connection reset by the network")
        self._world.at(self._world.now + after_s, self.end, error)
        self._world.at(self.last_arrival + after_s, self.peer.end, error)
