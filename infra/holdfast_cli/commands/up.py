"""``holdfast up``: runs a whole cluster on this machine."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shlex
import shutil
import signal
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Annotated

import typer

from holdfast._transport.discovery import Credentials, announce
from holdfast.cluster import ClusterError, LocalCluster, Shape
from holdfast_cli.exits import CommandError, Exit, SignalExitCode
from holdfast_cli.job.foreground import Foreground, handle
from holdfast_cli.log_rotation import with_rotated_logs
from holdfast_cli.output import note
from holdfast_common.protocol.admin.cluster import ClusterInfo
from holdfast_common.protocol.installation import uncompiled_advice
from holdfast_common.protocol.security.tls import CA_VARIABLE
from holdfast_common.protocol.text.values import parse_path
from holdfast_common.servers.settings import SettingError, configure

from .servers import require_server_packages

POLL_S = 0.5
GRACE_S = 5.0
NODES_MAX = 256
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
PORT_TAKEN_ADVICE = "Stop the program that uses the port, or pass --listen 127.0.0.1:0 to give the router free ports."


def up(
    command: Annotated[
        list[str] | None,
        typer.Argument(metavar="[-- CMD ...]", help="Command to run against the cluster, which stops when CMD exits."),
    ] = None,
    nodes: Annotated[int | None, typer.Option(help="Number of nodes. A new cluster has 3 by default.")] = None,
    groups: Annotated[int | None, typer.Option(help="Number of shard groups. A new cluster has 2 by default.")] = None,
    replicas: Annotated[int | None, typer.Option(help="Number of replicas per group: 1, 3 or 5.")] = None,
    data: Annotated[
        str | None,
        typer.Option(metavar="DIR", help="Directory for the cluster's data. Defaults to a temporary directory."),
    ] = None,
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Address on which the router listens.")
    ] = "127.0.0.1:8420",
    tls: Annotated[
        bool, typer.Option("--tls", help="Use TLS everywhere, with certificates from a newly created CA.")
    ] = False,
    trace_ratio: Annotated[
        str | None,
        typer.Option(metavar="RATIO", help="Fraction of requests to trace, from 0 to 1. Defaults to 1 without CMD."),
    ] = None,
    otlp_endpoint: Annotated[
        str | None, typer.Option(metavar="URL", help="Send traces and metrics to this collector, by OTLP over HTTP.")
    ] = None,
    history_size: Annotated[
        str | None,
        typer.Option(metavar="SIZE", help="Disk space for each copy of the history. Defaults to 1GiB; 0 disables it."),
    ] = None,
) -> int:
    """Run a cluster of nodes and a router on this machine.

    Without CMD, the cluster runs until you press Ctrl-C. With CMD, it stops when CMD exits, and the exit code is that
    of CMD. CMD receives HOLDFAST_URL, HOLDFAST_HTTP_URL, HOLDFAST_GRPC, HOLDFAST_RESP_URL, HOLDFAST_API_KEY and
    HOLDFAST_OPERATOR_KEY in its environment, and HOLDFAST_CA with --tls.
    """
    require_server_packages()
    shape = _shape_from_options(nodes, groups, replicas)
    try:
        directory = None if data is None else parse_path(data)
    except ValueError as error:
        raise typer.BadParameter(f"--data {error}") from None
    try:
        ratio = configure("router", {"trace_ratio": trace_ratio, "otlp_endpoint": otlp_endpoint}).values["trace_ratio"]
        size = configure("node", {"history_size": history_size}, {}).values["history_size"]
    except SettingError as error:
        raise typer.BadParameter(str(error)) from None
    if ratio is None and not command:
        ratio = 1.0  # Trace everything for the console, but not under a command, which may be a benchmark.
    new_cluster = partial(
        LocalCluster, directory, shape=shape, listen=listen, tls=tls, trace_ratio=ratio, otlp_endpoint=otlp_endpoint,
        history_size=size, on_progress=note if directory else lambda text: None,
    )  # fmt: skip
    try:
        with _interruptible(), _running(new_cluster()) as cluster, _announced(cluster):
            if not command and (advice := uncompiled_advice()):
                note(f"the servers are not compiled; {advice}")
            work = _run(cluster, command) if command else _serve(cluster, directory)
            return asyncio.run(with_rotated_logs(cluster.directory / "logs", work))
    except ClusterError as error:
        if error.port_taken:
            raise CommandError(Exit.UNAVAILABLE, f"{error}\n{PORT_TAKEN_ADVICE}") from None
        raise CommandError(Exit.CONFIG, str(error)) from None


def _shape_from_options(nodes: int | None, groups: int | None, replicas: int | None) -> Shape | None:
    if nodes is None and groups is None and replicas is None:
        return None
    count = 3 if nodes is None else nodes
    if count < 1:
        raise typer.BadParameter(f"--nodes must be at least 1, got {count}")
    if count > NODES_MAX:
        raise typer.BadParameter(f"--nodes must be at most {NODES_MAX} on one machine, got {count}")
    if replicas is None:
        replicas = 3 if count >= 3 else 1
    return Shape(count, 2 if groups is None else groups, replicas)


@contextlib.contextmanager
def _interruptible() -> Iterator[None]:
    """Make TERM and HUP raise an exception during startup, as Ctrl-C does, so that cleanup runs."""

    def raise_stop(signum: int, frame: FrameType | None) -> None:
        raise CommandError(SignalExitCode(signum), f"stopped by {signal.Signals(signum).name}")

    previous_handlers = {signum: signal.getsignal(signum) for signum in STOP_SIGNALS}
    for signum, handler in previous_handlers.items():
        if handler is not signal.SIG_IGN:
            signal.signal(signum, raise_stop)
    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)


@contextlib.contextmanager
def _running(cluster: LocalCluster) -> Iterator[LocalCluster]:
    try:
        cluster.start()
        yield cluster
    finally:
        # Stopping takes a few seconds at most. An interruption would leave the temporary directory behind.
        for signum in STOP_SIGNALS:
            signal.signal(signum, signal.SIG_IGN)
        cluster.stop()


@contextlib.contextmanager
def _announced(cluster: LocalCluster) -> Iterator[None]:
    """Publish the cluster's URL and keys in a file during the block, so that commands in other terminals find it."""
    path: Path | None = None
    try:
        credentials = Credentials(
            cluster.url, cluster.api_key, os.getpid(), cluster.operator_key, str(cluster.authority or "")
        )
        path = announce(credentials, cluster.url.partition("://")[2])
    except UnicodeEncodeError:
        note(f"other terminals will need HOLDFAST_URL, HOLDFAST_API_KEY and {CA_VARIABLE}: the CA's path is not UTF-8")
    except OSError as error:
        # The file is only a convenience. A user without a home directory can set the two variables instead.
        note(f"other terminals will need HOLDFAST_URL and HOLDFAST_API_KEY: {error}")
    try:
        yield
    finally:
        if path is not None:
            path.unlink(missing_ok=True)


async def _run(cluster: LocalCluster, command: list[str]) -> int:
    """Run a command with the cluster's addresses and keys in its environment, and return its exit code."""
    return await Foreground(command, cluster.environment, cluster.guardian, grace_s=GRACE_S, kill_after_s=GRACE_S).run()


async def _serve(cluster: LocalCluster, data_dir: Path | None) -> int:
    """Wait for a stop signal, or until the router or all nodes have exited. Report each process that exits."""
    stopping = asyncio.Event()
    handle(asyncio.get_running_loop(), STOP_SIGNALS, lambda signum: stopping.set())
    # Print the banner only now, when a stop signal already leads to a clean exit.
    async with cluster.admin() as admin:
        _print_banner(cluster, await admin.cluster(), data_dir)
    running = cluster.pids
    while not stopping.is_set():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POLL_S):
                await stopping.wait()
        still_running = cluster.pids
        for name in running.keys() - still_running.keys():
            note(f"{name} (pid {running[name]}) has exited; logs are in {cluster.directory / 'logs'}")
        running = still_running
        if "router" not in running or len(running) == 1:
            raise CommandError(Exit.UNAVAILABLE, "the router or every node has exited")
    return Exit.OK


def _print_banner(cluster: LocalCluster, state: ClusterInfo, data_dir: Path | None) -> None:
    nodes, shape, program = len(state.nodes), state.wanted, _program_name()
    groups = sum(pool.wanted_groups for pool in state.pools) or shape.groups
    print(
        f"Holdfast is up: {nodes} nodes, {groups} shard groups of {shape.replicas} replicas, router on "
        f"{cluster.url.partition('://')[2]}.\n\n"
        f"In a browser: {cluster.http_url}/console\n"
        f"  Sign in with HOLDFAST_OPERATOR_KEY (below) to see everything, including the Cluster and Tenants pages.\n"
        f"  With HOLDFAST_API_KEY, you see what a tenant sees.\n\n"
        f"In another terminal:\n"
        f"  {program} lock deploy -- sh -c 'echo $HOLDFAST_LOCK_TOKEN'\n"
        f"  {program} status\n\n"
        f"From a program:\n"
        f"  export HOLDFAST_URL={cluster.url}\n"
        f"  export HOLDFAST_HTTP_URL={cluster.http_url}  # HTTP and JSON; documented at /docs\n"
        f"  export HOLDFAST_GRPC={cluster.grpc_address}  # gRPC, package holdfast.v1 (docs/reference/grpc.md)\n"
        f"  export HOLDFAST_RESP_URL={shlex.quote(cluster.resp_url)}  # for Redis clients\n"
        f"  export HOLDFAST_API_KEY={cluster.api_key}\n"
        + (f"  export {CA_VARIABLE}={shlex.quote(str(cluster.authority))}\n" if cluster.authority else "")
        + f"\nAs the operator:\n  export HOLDFAST_OPERATOR_KEY={cluster.operator_key}\n\n"
        + (f"Ctrl-C stops it; its data stays in {data_dir}." if data_dir else "Ctrl-C stops it and removes its data."),
        flush=True,
    )


def _program_name() -> str:
    """Return the command name that starts this program, so that the printed examples can be pasted."""
    on_path = shutil.which("holdfast")
    own_path = Path(sys.argv[0])
    if on_path is not None and own_path.exists() and Path(on_path).samefile(own_path):
        return "holdfast"
    return shlex.quote(sys.argv[0])
