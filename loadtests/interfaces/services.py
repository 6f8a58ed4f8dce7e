"""Start the servers that the benchmark measures."""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec

from loadtests.compare.load_processes import CHECKOUT
from loadtests.compare.peers.base import Peer, Shape
from loadtests.harness.cpu import with_children
from loadtests.harness.workers import RunFailed


@dataclass(frozen=True)
class Build:
    """A version of Holdfast.

    Attributes:
        packages: Its PYTHONPATH, or None for the packages that this process imports.
        program: The lean client, built with this version's Go client.
        has_history: Whether its nodes keep history, if the version can.
    """

    packages: str | None
    program: Path
    has_history: bool = True


class Layout(NamedTuple):
    """The settings for which a load needs its own cluster."""

    groups: int
    tls: bool


@dataclass(frozen=True)
class Service:
    """A running service.

    Attributes:
        program: The lean client to call it with.
        addresses: A function that returns the addresses for a protocol of that client.
        environment: The environment of that client.
        routers, nodes: The process IDs of the servers.
    """

    program: Path
    addresses: Callable[[str], list[str]]
    environment: Mapping[str, str]
    routers: list[int]
    nodes: list[int]
    log_entries: Callable[[], int | None]
    description: str


class _Started(msgspec.Struct):
    environment: dict[str, str]
    pids: dict[str, int]
    is_compiled: bool
    build: str


class _Cluster:
    """A cluster that another process starts, because a build cannot open a cluster that a later one has formed."""

    def __init__(self, build: Build, layout: Layout) -> None:
        self._build = build
        chosen = {"--tls": layout.tls, "--no-history": not build.has_history}
        flags = [flag for flag, is_set in chosen.items() if is_set]
        self.process = subprocess.Popen(
            [sys.executable, "-m", "loadtests.interfaces.cluster", str(layout.groups), *flags],
            cwd=CHECKOUT,
            env={**os.environ, **({"PYTHONPATH": build.packages} if build.packages else {})},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
        )

    def wait_for_service(self) -> Service:
        started = msgspec.json.decode(self._response(), type=_Started)
        if self._build.packages and started.build not in self._build.packages.split(os.pathsep):
            raise RunFailed(f"the baseline must run from {self._build.packages}, got {started.build}")
        variables, router = started.environment, started.pids.pop("router")
        addresses = {
            "sdk": variables["HOLDFAST_URL"].partition("//")[2],
            **dict.fromkeys(("http", "batch"), variables["HOLDFAST_HTTP_URL"].partition("//")[2]),
            "hold": variables["HOLDFAST_HTTP_URL"],
            "grpc": variables["HOLDFAST_GRPC"],
            "redis": variables["HOLDFAST_RESP_URL"].rpartition("@")[2].partition("/")[0],
        }
        return Service(
            self._build.program,
            lambda protocol: [addresses[protocol]],
            {"HOLDFAST_API_KEY": variables["HOLDFAST_API_KEY"], "SSL_CERT_FILE": variables.get("HOLDFAST_CA", "")},
            [router],
            with_children(started.pids.values()),
            self._log_entries,
            "compiled" if started.is_compiled else "not compiled",
        )

    def begin_stop(self) -> None:
        assert self.process.stdin is not None
        self.process.stdin.close()

    def _log_entries(self) -> int:
        assert self.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            self.process.stdin.write(b"\n")
        return int(self._response())

    def _response(self) -> bytes:
        assert self.process.stdout is not None
        if line := self.process.stdout.readline():
            return line
        raise RunFailed("a cluster has failed; see above")


@contextlib.contextmanager
def holdfast_clusters(builds: Sequence[Build], layouts: Collection[Layout]) -> Iterator[dict[Layout, list[Service]]]:
    """Yield a cluster of each build for each layout. They start together, so that all have the same age."""
    with contextlib.ExitStack() as exited, contextlib.ExitStack() as stopping:
        clusters: dict[Layout, list[_Cluster]] = {layout: [] for layout in layouts}
        for layout, build in itertools.product(clusters, builds):
            cluster = _Cluster(build, layout)
            exited.enter_context(cluster.process)
            stopping.callback(cluster.begin_stop)
            clusters[layout].append(cluster)
        yield {layout: [cluster.wait_for_service() for cluster in each] for layout, each in clusters.items()}


def service_of(peer: Peer, program: Path) -> Service:
    """Describe another lock service. Its clients call the servers that favour it, such as etcd's leader."""
    lean = next(kind for kind in peer.kinds if kind.shape is Shape.PROGRAM)
    return Service(
        program,
        lambda protocol: [f"127.0.0.1:{port}" for port in peer.target(lean)["ports"]],
        {},
        [],
        peer.pids(),
        peer.log_entries,
        peer.version(),
    )
