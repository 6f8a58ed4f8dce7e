"""A network of TCP relays that gives local processes distance, limited bandwidth and silent cuts. Linux only.

Processes run on numbered hosts. A server listens on a private port and advertises a relay's port. The relay finds out
which process has connected, and applies the state of the link between the two hosts. It reads no protocol and needs no
privileges. Like a load balancer, it accepts a connection before it knows whether the server can be reached.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, Self

from holdfast.cluster.forming import free_ports

from . import relay_process
from .relay_process import HUB


def free_address() -> str:
    """Reserve a local HOST:PORT that outgoing connections do not use, so that a server can restart on it."""
    return f"127.0.0.1:{free_ports(1, reserve=True)[0]}"


class Relays:
    """The network. Use it as a context manager, or call :meth:`make` and :meth:`unmake`. It is thread-safe.

    Hosts 1 to ``count`` start with one exposed address each, which is taken from ``listen`` or chosen freely. Any other
    number is a host too. Processes that were started without :meth:`prefix` run on host 0, the hub.
    """

    def __init__(self, count: int = 0, listen: Mapping[int, str] | None = None) -> None:
        self._listen = {host: (listen or {}).get(host) or free_address() for host in range(1, count + 1)}
        self._reach: dict[int, str] = {}
        self._calling = threading.Lock()
        self._cleanup = ExitStack()

    def make(self) -> None:
        """Start the relays. They have their own process, so that a busy caller does not delay the traffic."""
        self._registry = self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="relays-"))
        command = [sys.executable, "-I", "-S", relay_process.__file__, self._registry]
        self._process = self._cleanup.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True)
        )
        self._cleanup.callback(self._process.kill)
        self._reach = {host: self.expose(host, address) for host, address in self._listen.items()}

    def unmake(self) -> None:
        self._cleanup.close()

    def __enter__(self) -> Self:
        self.make()
        return self

    def __exit__(self, *error: object) -> None:
        self.unmake()

    @property
    def pid(self) -> int:
        return self._process.pid

    # Hosts and addresses.

    def prefix(self, host: int) -> list[str]:
        """Return the prefix that runs a command on the host. The command's child processes run on the hub."""
        register = f'ln -sf {host} "$0/$$" && exec "$@"'
        return [] if host == HUB else ["sh", "-c", register, self._registry]

    def expose(self, host: int, address: str) -> str:
        """Return a new HOST:PORT that leads to the server which listens at ``address`` on the host."""
        return self._call("expose", host, address)

    def add_port(self, host: int) -> tuple[str, str]:
        """Return the addresses on which one more server of the host must listen, and at which it is reached."""
        address = free_address()
        return address, self.expose(host, address)

    def listen(self, host: int) -> str:
        """Return the HOST:PORT on which the host's first server must listen."""
        return self._listen[host]

    def reach(self, host: int) -> str:
        """Return the HOST:PORT at which other hosts reach the host's first server."""
        return self._reach[host]

    # Links.

    def shape(self, one: int, other: int, round_trip_ms: float, megabits: float = 0, jitter: float = 0) -> None:
        """Set the distance between two hosts, and the Mbit/s that their connections share in each direction.

        A bandwidth of 0 is unlimited. Delays vary by up to the fraction ``jitter``. Connecting takes a round trip.
        """
        for source, target in ((one, other), (other, one)):
            self._call("shape", source, target, round_trip_ms / 2000, megabits * 125_000, jitter)

    def sent_bytes(self, source: int, target: int) -> int:
        """Return the number of bytes that ``source`` has sent to ``target``, regardless of which one connected."""
        return self._call("sent_bytes", source, target)

    # Faults.

    def cut(self, source: int, target: int) -> None:
        """Hold back all that ``source`` sends to ``target``, even the end of a connection, until :meth:`mend`."""
        self._call("set_cut", source, target, True)

    def mend(self, source: int, target: int) -> None:
        self._call("set_cut", source, target, False)

    def hide(self, address: str) -> None:
        """Never respond to new connections to an exposed address, as if it led to a machine that no longer exists."""
        self._call("set_hidden", address, True)

    def reveal(self, address: str) -> None:
        self._call("set_hidden", address, False)

    def slow(self, host: int, rate_kbit: int = 400) -> None:
        """Limit the total rate at which the host sends."""
        self._call("set_rate", host, rate_kbit * 125)

    def quicken(self, host: int) -> None:
        self._call("set_rate", host, 0)

    def lose(self, host: int, percent: int) -> None:
        """Imitate the loss of the host's packets by its effect on TCP: bytes arrive later, but in order."""
        self._call("set_loss", host, percent / 100)

    def keep(self, host: int) -> None:
        self._call("set_loss", host, 0)

    def _call(self, *request: object) -> Any:
        with self._calling:
            print(json.dumps(request), file=self._process.stdin, flush=True)
            return json.loads(self._process.stdout.readline())
