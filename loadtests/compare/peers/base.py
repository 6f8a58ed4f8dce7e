"""The interface that each compared service implements: its servers, and one or more kinds of client."""

from __future__ import annotations

import enum
import importlib.util
import shutil
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Self

from holdfast.cluster import Guardian
from loadtests.compare import lean_client
from loadtests.harness.servers import Fault, PeerFailed, Server

Target = Mapping[str, Any]
"""The addresses and keys that a client needs to reach a peer. It must be serialisable as JSON."""
LEAN_NAME = "lean Go"


class Shape(enum.StrEnum):
    TASKS = "tasks"
    """Each worker is an asyncio task. ``connect``, ``acquire`` and ``release`` are awaited."""
    THREADS = "threads"
    """Each worker is a thread, and the client's calls block."""
    PROGRAM = "program"
    """The workers run in the lean client, `lean/`. ``Kind.module`` names the protocol that it uses."""


@dataclass(frozen=True, slots=True)
class Kind:
    """One kind of client for a peer.

    Attributes:
        module: The module in `loadtests.compare.clients` that implements the client.
        needs: The Python modules that the client requires. The ``load`` extra installs all of them.
        clients_max: The most connections or sessions per process. If it is large, each worker has its own.
        workers_max: The most workers that the peer can handle with this client.
        waits: Whether an acquire waits for a held lock, which the hand-over test requires.
        alone: Whether each worker is a separate process, as in web servers and job queues.
    """

    name: str
    module: str
    needs: tuple[str, ...] = ()
    shape: Shape = Shape.TASKS
    clients_max: int = 1
    workers_max: int = 1024
    waits: bool = True
    alone: bool = False
    library: str = ""
    """The Python package whose version is recorded with the results."""

    def missing(self) -> str:
        """Return a message that says what to install, or an empty string if nothing is missing."""
        if self.shape is Shape.PROGRAM:
            return lean_client.missing()
        absent = [name for name in self.needs if importlib.util.find_spec(name) is None]
        return f"{', '.join(absent)} missing: pip install -c constraints.txt -e '.[load]'" if absent else ""


def lean_kind(protocol: str, clients_max: int = 1) -> Kind:
    return Kind(LEAN_NAME, protocol, shape=Shape.PROGRAM, clients_max=clients_max, waits=False)


class Peer(ABC):
    """The servers of one service. They listen on free ports of 127.0.0.1 and use a temporary directory."""

    name: ClassVar[str]
    title: ClassVar[str]
    kinds: ClassVar[tuple[Kind, ...]]
    needs: ClassVar[Mapping[str, str]] = {}
    """The programs or files that the servers require, each mapped to the Debian package that provides it."""
    warm_up_s: ClassVar[float] = 1.0
    """The seconds of load after each start before measuring begins. The first kind of client provides that load."""
    fails_over: ClassVar[Kind | None] = None
    """The kind of client for the failover test, or None if the service has no leader."""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix=f"holdfast-compare-{self.name}-"))
        self.guardian = Guardian()
        self.servers: list[Server] = []

    @classmethod
    def missing(cls) -> str:
        """Return a message that names the Debian packages to install, or an empty string if none is missing."""
        absent = sorted({package for program, package in cls.needs.items() if not _found(program)})
        return f"servers missing: apt install {' '.join(absent)}" if absent else ""

    @abstractmethod
    def start(self) -> None:
        """Start the servers, and wait until they are ready. Raises :class:`PeerFailed`."""

    @abstractmethod
    def target(self, kind: Kind) -> Target:
        """Return the addresses that this kind of client should use now, chosen to favour the peer."""

    @abstractmethod
    def version(self) -> str:
        """Return the version that the servers report."""

    def pids(self) -> list[int]:
        """Return the process IDs of the running servers. Their child processes are measured with them."""
        return [server.pid for server in self.servers if server.running()]

    def log_entries(self) -> int | None:
        """Return the number of entries in the service's replicated logs, or None if it does not report them."""
        return None

    def fail_leader(self, number: int, fault: Fault) -> None:
        """Kill or suspend a leader. ``number`` counts the failovers, and selects the leader if there are several."""
        raise NotImplementedError(f"{self.name} has no leader")

    def restore(self) -> None:
        """Restart killed servers, resume suspended ones, and wait until all are ready. Raises :class:`PeerFailed`."""
        for server in self.servers:
            if server.running():
                server.resume()
            else:
                server.start()
        self.await_serving()

    @abstractmethod
    def await_serving(self) -> None:
        """Wait until every server is ready. Raises :class:`PeerFailed`."""

    def stop(self) -> None:
        """Stop the servers and delete their files."""
        for server in self.servers:
            server.stop()
        self.guardian.close()
        shutil.rmtree(self.directory, ignore_errors=True)

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()


def _found(program: str) -> bool:
    return shutil.which(program) is not None or Path(program).exists()


__all__ = ["Fault", "Kind", "Peer", "PeerFailed", "Shape", "Target", "lean_kind"]
