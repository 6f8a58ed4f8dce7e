"""Connections, calls and exports that are open while a server freezes its objects leave no garbage when they end."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path

import pytest

import holdfast
from holdfast.cluster import LocalCluster, Shape
from tests.support.agent import AgentProcess
from tests.support.history import WITH_HISTORY
from tests.support.polling import until
from tests.support.sampling import mostly_long

from .calls import Calls

HOLDER = """
import sys, holdfast.sync
clients = [holdfast.sync.connect(url, sys.argv[1]) for url in sys.argv[2:]]
locks = [client.lock(f"killed/{number}", ttl=2) for number, client in enumerate(clients)]
print([lock.acquire() for lock in locks], flush=True)
clients[-1].lock("taken").acquire()
"""


class ProbedCluster(LocalCluster):
    def __init__(self, reports: Path, collector_port: int) -> None:
        endpoint = f"http://127.0.0.1:{collector_port}"
        super().__init__(shape=Shape(3, 1, 3), tls=True, trace_ratio=1, otlp_endpoint=endpoint, **WITH_HISTORY)
        self._reports = reports
        self._metrics_address = self.node_addresses(1)[0]
        self.metrics_url = f"https://{self._metrics_address}"
        self.agent = AgentProcess(reports / "agent.sock", "--otlp-endpoint", endpoint)

    def node_arguments(self, number: int) -> list[str]:
        return ["--metrics", self._metrics_address] if number == 1 else []

    async def report_and_freeze(self) -> str:
        """Return the frozen garbage of all servers, and freeze their live objects."""
        pids = {**self.pids, "agent": self.agent.process.pid}
        paths = {name: self._reports / str(pid) for name, pid in pids.items()}
        # The first report of a process has the garbage of its start, which arises only once.
        checked = {name: path for name, path in paths.items() if path.exists()}
        for name, path in paths.items():
            path.unlink(missing_ok=True)
            os.kill(pids[name], signal.SIGURG)
        await until(lambda: all(path.exists() for path in paths.values()), 30, interval_s=0.02)
        return "".join(f"{name}: {line}\n" for name, path in checked.items() for line in path.read_text().splitlines())


@pytest.fixture(scope="module")
def probed() -> Iterator[ProbedCluster]:
    """Run servers whose collector refuses connections, so that some export is always about to be retried."""
    with ExitStack() as cleanup:
        reports = cleanup.enter_context(tempfile.TemporaryDirectory())
        patch = cleanup.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("PYTHONPATH", str(Path(__file__).with_name("probe")), os.pathsep)
        patch.setenv("GARBAGE_REPORTS", reports)
        for name in ("METRIC_EXPORT_INTERVAL", "BSP_SCHEDULE_DELAY"):
            patch.setenv(f"OTEL_{name}", "200")
        patch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "2000")
        collector = cleanup.enter_context(socket.socket())
        collector.bind(("127.0.0.1", 0))
        cluster = cleanup.enter_context(ProbedCluster(Path(reports), collector.getsockname()[1]))
        for name, value in cluster.environment.items():
            if not name.endswith("_KEY"):
                patch.setenv(name, value)
        cluster.agent.spawn()
        cleanup.callback(cluster.agent.stop)
        cluster.agent.wait_until_ready()
        yield cluster


ENDINGS = (
    "timeout", "deletion", "reset", "close", "bad-input", "break", "revocation", "node-pause", "quorum-loss",
    "node-restart",
)  # fmt: skip


@pytest.mark.parametrize("ending", mostly_long(ENDINGS, fast=3))
async def test_ended_calls_leave_no_frozen_garbage(probed: ProbedCluster, ending: str) -> None:
    async with probed.admin() as admin, AsyncExitStack() as cleanup:
        made = await admin.create_tenant(ending)
        key = (await admin.create_key(ending)).api_key
        owner = await cleanup.enter_async_context(holdfast.connect(probed.url, made.api_key))
        await owner.lock("taken").acquire()
        holder = await asyncio.create_subprocess_exec(
            sys.executable, "-c", HOLDER, key, probed.url, probed.agent.url, stdout=subprocess.PIPE
        )
        cleanup.push_async_callback(kill, holder)
        assert holder.stdout is not None
        assert await holder.stdout.readline()
        calls = Calls(probed, key, 4 if ending == "timeout" else 50, cleanup)
        async with asyncio.timeout(30):
            await asyncio.gather(
                calls.open_http(), calls.open_grpc(), calls.open_redis(), calls.open_sdk(probed.url),
                calls.open_sdk(probed.agent.url), calls.open_unfinished(probed.metrics_url),
                calls.open_scrape(probed.metrics_url),
            )  # fmt: skip
        garbage = await probed.report_and_freeze()

        match ending:
            case "reset":
                for writer in calls.writers:
                    if not writer.is_closing():
                        linger = struct.pack("ii", 1, 0)
                        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                        writer.transport.abort()
            case "bad-input":
                for writer in calls.writers:
                    writer.write(b"*\xff\xff\xff\xff\xff\r\n\r\n")
            case "break":
                for name in [each.name async for each in owner.list()]:
                    with suppress(holdfast.HoldfastError):  # Some of the locks expire meanwhile.
                        await owner.force_release(name, reason="test", now=True)
            case "revocation":
                await admin.revoke_key(key)
            case "deletion":
                await admin.suspend_tenant(ending)
                await admin.delete_tenant(ending)
            case "node-pause":
                probed.kill(1, signal.SIGSTOP)
                await asyncio.sleep(3)  # The other servers close their links, and begin to dial again.
                asyncio.get_running_loop().call_later(3, probed.kill, 1, signal.SIGCONT)
                garbage += await probed.report_and_freeze()
                await asyncio.to_thread(probed.ready, all_nodes=True)
            case "quorum-loss":
                for number in (1, 2):
                    probed.kill(number)
                await asyncio.sleep(3)  # The router begins to look for a leader, through tunnels over the third node.
                garbage += await probed.report_and_freeze()
                for number in (1, 2):
                    await asyncio.to_thread(probed.restart, number)
                await asyncio.to_thread(probed.ready, all_nodes=True)
            case "node-restart":
                for number in (1, 3):
                    probed.kill(number)
                    await asyncio.to_thread(probed.restart, number)
                    await asyncio.to_thread(probed.ready, all_nodes=True)
                    garbage += await probed.report_and_freeze()
        if ending in ("timeout", "revocation", "deletion"):
            await asyncio.wait(calls.waits, timeout=10)

    # Garbage that a timer still refers to is found after a later ending.
    garbage += await probed.report_and_freeze()
    assert not garbage, f"\n{garbage}"


async def kill(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()
    await process.communicate()
