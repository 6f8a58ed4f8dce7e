"""The process that carries the traffic of :mod:`.relays`. It imports only the standard library.

Each line of its input is a JSON list with a method of :class:`Switch` and its arguments. It exits when the input ends.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import resource
import select
import selectors
import socket
import struct
import sys
import time
from collections import defaultdict
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Final

HUB: Final = 0
"""The host of the process that has created the network."""
CHUNK_BYTES: Final = 16_384
CHUNKS_IN_FLIGHT_MAX: Final = 2048
"""The window of a connection in each direction. When it is full, the sender blocks."""
BACKLOG_S: Final = 0.02
"""The sending time that one connection may reserve on a narrow link, so that connections share the link fairly."""
RETRANSMISSION_S: Final = 0.2
"""The minimum delay that a lost packet causes, as on Linux."""
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST, TCP_ESTABLISHED = 4, 20, 1, 1


class Bandwidth:
    def __init__(self) -> None:
        self.bytes_per_s = 0.0
        self._free_at = 0.0

    def reserve(self, size_bytes: int, at: float) -> float:
        """Queue bytes at the time ``at``, and return when the last one is sent."""
        if not self.bytes_per_s:
            return at
        self._free_at = max(self._free_at, at) + size_bytes / self.bytes_per_s
        return self._free_at


class Link:
    """One direction between two hosts."""

    def __init__(self) -> None:
        self.delay_s = self.jitter = 0.0
        self.bandwidth = Bandwidth()
        self.sent_bytes = 0
        self.up = asyncio.Event()
        self.up.set()

    async def cross(self) -> None:
        """Wait until a packet of TCP's handshake has arrived."""
        await asyncio.sleep(self.delay_s)
        await self.up.wait()


class Switch:
    """All links. ``registry`` has a symbolic link from each process id to the number of its host."""

    def __init__(self, registry: Path) -> None:
        self._registry = registry
        self._links: dict[tuple[int, int], Link] = defaultdict(Link)
        self._uplinks: dict[int, Bandwidth] = defaultdict(Bandwidth)
        self._loss: dict[int, float] = defaultdict(float)
        self._hidden: dict[str, bool] = defaultdict(bool)
        self._chance = random.Random(0)
        self._connections: set[asyncio.Task[None]] = set()

    async def serve(self) -> None:
        while line := await asyncio.to_thread(sys.stdin.readline):
            method, *arguments = json.loads(line)
            print(json.dumps(await getattr(self, method)(*arguments)), flush=True)

    async def expose(self, host: int, address: str) -> str:
        server = await asyncio.start_server(partial(self._accept, host, address), "127.0.0.1", 0, backlog=1024)
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def shape(self, source: int, target: int, delay_s: float, bytes_per_s: float, jitter: float) -> None:
        link = self._links[source, target]
        link.delay_s, link.bandwidth.bytes_per_s, link.jitter = delay_s, bytes_per_s, jitter

    async def sent_bytes(self, source: int, target: int) -> int:
        return self._links[source, target].sent_bytes

    async def set_cut(self, source: int, target: int, is_cut: bool) -> None:
        up = self._links[source, target].up
        (up.clear if is_cut else up.set)()

    async def set_hidden(self, address: str, is_hidden: bool) -> None:
        self._hidden[address] = is_hidden

    async def set_rate(self, host: int, bytes_per_s: float) -> None:
        self._uplinks[host].bytes_per_s = bytes_per_s

    async def set_loss(self, host: int, share: float) -> None:
        self._loss[host] = share

    def _accept(self, target: int, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._relay(target, address, reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)

    async def _relay(
        self, target: int, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with closing(writer), suppress(OSError):
            near = writer.get_extra_info("socket")
            ports = near.getpeername()[1], near.getsockname()[1]
            if self._hidden[f"127.0.0.1:{ports[1]}"]:
                while await reader.read(CHUNK_BYTES):
                    pass
                return
            source = _dialing_host(self._registry, *ports)
            began = time.monotonic()
            await self._links[source, target].cross()
            await self._links[target, source].cross()
            if time.monotonic() - began > RETRANSMISSION_S:
                # A real network delivers nothing from a process that stopped waiting for the handshake.
                _socket_name(*ports)
            far_reader, far_writer = await asyncio.open_connection(*address.rsplit(":", 1))
            await asyncio.gather(
                self._carry(reader, far_writer, source, target), self._carry(far_reader, writer, target, source)
            )

    async def _carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: int, target: int
    ) -> None:
        link = self._links[source, target]
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(CHUNKS_IN_FLIGHT_MAX)
        delivering = asyncio.create_task(_deliver(in_flight, link, writer))
        while True:
            data = b""
            with suppress(OSError):
                data = await reader.read(CHUNK_BYTES)
            link.sent_bytes += len(data)
            sent_at = link.bandwidth.reserve(len(data), self._uplinks[source].reserve(len(data), time.monotonic()))
            while self._chance.random() < self._loss[source]:
                sent_at += RETRANSMISSION_S
            await in_flight.put((sent_at + link.delay_s * (1 + self._chance.uniform(-1, 1) * link.jitter), data))
            if not data:
                return await delivering
            await _sleep_until(sent_at - BACKLOG_S)


async def _deliver(in_flight: asyncio.Queue[tuple[float, bytes]], link: Link, writer: asyncio.StreamWriter) -> None:
    """Write each chunk when it is due. An empty chunk ends the connection."""
    while True:
        due_at, data = await in_flight.get()
        await _sleep_until(due_at)
        await link.up.wait()
        if not data:
            return writer.close()
        if not writer.is_closing():
            writer.write(data)
            with suppress(OSError):
                await writer.drain()


async def _sleep_until(at: float) -> None:
    if (left_s := at - time.monotonic()) > 0:
        await asyncio.sleep(left_s)


def _dialing_host(registry: Path, from_port: int, to_port: int) -> int:
    """Return the host of the process that has connected. Raise ``ConnectionError`` if it has closed its socket."""
    processes = list(registry.iterdir())
    if not processes:
        return HUB
    name = _socket_name(from_port, to_port)
    for process in processes:
        with suppress(OSError), os.scandir(f"/proc/{process.name}/fd") as files:
            for file in files:
                with suppress(OSError):
                    if os.readlink(file) == name:
                        return int(os.readlink(process))
    _socket_name(from_port, to_port)  # A socket that was closed during the search must not count as the hub's.
    return HUB


def _socket_name(from_port: int, to_port: int) -> str:
    """Return the name that a connected socket has in ``/proc/PID/fd``. Raise ``ConnectionError`` if it is closed."""
    # This is a query of sock_diag(7). Reading /proc/net/tcp instead takes too long on a machine with many connections.
    loopback = socket.inet_aton("127.0.0.1")
    request = struct.pack("=BB2xi", socket.AF_INET, socket.IPPROTO_TCP, -1)
    request += struct.pack("!HH16s16s4xq", from_port, to_port, loopback, loopback, -1)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(struct.pack("=IHH8x", 16 + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST) + request)
        kind, state, inode = struct.unpack_from("=4xH11xB66xI", kernel.recv(4096))
    if (kind, state) != (SOCK_DIAG_BY_FAMILY, TCP_ESTABLISHED):
        raise ConnectionError("the connection is closed")
    return f"socket:[{inode}]"


class _PreciseSelector(selectors.DefaultSelector):
    """A selector whose timeouts are not rounded up to milliseconds, which would double a short distance."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout != 0:
            select.select([self], [], [], timeout)
        return super().select(0)


if __name__ == "__main__":
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    asyncio.SelectorEventLoop(_PreciseSelector()).run_until_complete(Switch(Path(sys.argv[1])).serve())
    os._exit(0)
