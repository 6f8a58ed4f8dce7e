"""Start the servers that the benchmark measures."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from loadtests.compare.load_processes import CHECKOUT
from loadtests.compare.peers.etcd import LEAN, Etcd
from loadtests.harness.workers import RunFailed


@dataclass(frozen=True)
class Build:
    """A version of Holdfast.

    Attributes:
        packages: The directory of its packages, or None for those that this process imports.
        program: The lean client, built with this version's Go client.
    """

    packages: Path | None
    program: Path


@dataclass(frozen=True)
class Service:
    """A running service.

    Attributes:
        program: The lean client to call it with.
        address: A function that returns the address for a protocol of that client.
        environment: The environment of that client.
        routers, nodes: The process IDs of the servers.
    """

    program: Path
    address: Callable[[str], str]
    environment: Mapping[str, str]
    routers: list[int]
    nodes: list[int]
    log_entries: Callable[[], int]
    description: str


class _Started(msgspec.Struct):
    environment: dict[str, str]
    pids: dict[str, int]
    is_compiled: bool
    build: str


@contextlib.contextmanager
def holdfast_cluster(build: Build, *, tls: bool) -> Iterator[Service]:
    """Start a cluster from another process, because a build cannot open a cluster that a later one has formed."""
    command = [sys.executable, "-m", "loadtests.interfaces.cluster", *(["--tls"] if tls else [])]
    environment = {**os.environ, **({"PYTHONPATH": str(build.packages)} if build.packages else {})}
    with subprocess.Popen(
        command, cwd=CHECKOUT, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:

        def response() -> str:
            assert process.stdout is not None
            if line := process.stdout.readline():
                return line
            raise RunFailed("a cluster has failed; see above")

        def log_entries() -> int:
            print(file=process.stdin, flush=True)
            return int(response())

        started = msgspec.json.decode(response(), type=_Started)
        if build.packages and Path(started.build) != build.packages:
            raise RunFailed(f"the baseline must run from {build.packages}, got {started.build}")
        variables = started.environment
        addresses = {
            "sdk": variables["HOLDFAST_URL"].partition("//")[2],
            **dict.fromkeys(("http", "batch"), variables["HOLDFAST_HTTP_URL"].partition("//")[2]),
            "hold": variables["HOLDFAST_HTTP_URL"],
            "grpc": variables["HOLDFAST_GRPC"],
            "redis": variables["HOLDFAST_RESP_URL"].rpartition("@")[2].partition("/")[0],
        }
        trust = {"SSL_CERT_FILE": variables["HOLDFAST_CA"]} if tls else {}
        router = started.pids.pop("router")
        yield Service(
            build.program,
            addresses.__getitem__,
            {"HOLDFAST_API_KEY": variables["HOLDFAST_API_KEY"], **trust},
            [router],
            list(started.pids.values()),
            log_entries,
            "compiled" if started.is_compiled else "not compiled",
        )


@contextlib.contextmanager
def etcd_cluster(program: Path) -> Iterator[Service]:
    """Start etcd. Its clients call the leader, which saves a hop."""
    with Etcd() as etcd:
        yield Service(
            program,
            lambda protocol: f"127.0.0.1:{etcd.target(LEAN)['ports'][0]}",
            {},
            [],
            etcd.pids(),
            etcd.log_entries,
            etcd.version(),
        )
