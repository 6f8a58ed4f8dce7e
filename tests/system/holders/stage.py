"""The cluster, proxy and agent that all ways share during one scenario."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import signal
import socket
import subprocess
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import holdfast.admin
from holdfast.cluster import LocalCluster, Shape

from .holder import PATIENCE_S, Timeline, wait_until
from .proxy import Proxy
from .ways import HOLDFAST

STARTS_MAX = 4
"""The number of programs that may start at once. More would starve the holders that must renew their locks."""


def environment(**settings: str) -> dict[str, str]:
    """Return the environment of a process that knows the service by ``settings`` alone."""
    ours = ("HOLDFAST_URL", "HOLDFAST_API_KEY", "HOLDFAST_API_KEY_FILE", "HOLDFAST_OPERATOR_KEY", "HOLDFAST_CA")
    return {name: value for name, value in os.environ.items() if name not in ours} | settings


class Agent:
    def __init__(self, stage: Stage, name: str, *options: str, can_reload: bool = False) -> None:
        path = stage.folder / f"{name}.sock"
        self._guardian = stage.cluster.guardian
        self.url = f"holdfast+unix://{path}"
        self._path = path
        self._log = path.with_suffix(".log")
        self._command = [HOLDFAST, "agent", "--listen", str(path), *options]
        self._environment = environment(HOLDFAST_URL=stage.addresses["HOLDFAST_URL"])
        self._executable = (
            HOLDFAST if can_reload else None
        )  # A copy made by tests.support.preloaded cannot execute itself.
        self._process: subprocess.Popen | None = None

    async def start(self) -> None:
        self._spawn()
        await wait_until(self._listens, "the agent to listen")

    def _spawn(self) -> None:
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command, executable=self._executable, env=self._environment, stdin=subprocess.DEVNULL, stderr=log,
                start_new_session=True, preexec_fn=self._guardian.enlist,  # noqa: PLW1509 - one system call
            )  # fmt: skip

    def send(self, number: signal.Signals) -> None:
        self._process.send_signal(number)

    async def stop(self, number: signal.Signals = signal.SIGKILL) -> None:
        self._guardian.drop(self._process.pid)
        self.send(number)
        await wait_until(lambda: self._process.poll() is not None, "the agent to exit")

    async def restart(self, number: signal.Signals) -> None:
        await self.stop(number)
        await self.start()

    async def reload(self) -> None:
        self.send(signal.SIGHUP)
        await wait_until(lambda: self._log.read_text().count('"the agent listens"') == 2, "the agent to reload")

    def _listens(self) -> bool:
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(str(self._path)) == 0


class Stage:
    """Holders and the agent reach the router through the proxy. The suite's own clients connect directly."""

    cluster: LocalCluster
    operator: holdfast.admin.Admin
    agent: Agent
    addresses: dict[str, str]
    """The variables by which holders find the proxy."""

    def __init__(self, folder: Path, built: Path, cases: int) -> None:
        self.folder = folder
        self.built = built
        self.proxy = Proxy()
        self.faults = Timeline("stage", 0)
        self.starting = asyncio.Semaphore(STARTS_MAX)
        self.longest_fault_s = 0.0
        self._cases = cases
        self._waiting: list[asyncio.Future] = []
        self._arrival = asyncio.Event()

    @contextlib.asynccontextmanager
    async def running(self, *, agent_reloads: bool) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as stack:
            self.cluster = cluster = stack.enter_context(LocalCluster(shape=Shape(1, 2, 1)))
            stack.push_async_callback(self.proxy.close)
            self.addresses = {
                "HOLDFAST_URL": "holdfast://" + await self.proxy.forward(cluster.url.removeprefix("holdfast://")),
                "HOLDFAST_HTTP_URL": "http://" + await self.proxy.forward(cluster.http_url.removeprefix("http://")),
                "HOLDFAST_GRPC": await self.proxy.forward(cluster.grpc_address),
                "HOLDFAST_RESP_URL": "redis://" + await self.proxy.forward(cluster.resp_address),
            }
            self.agent = Agent(self, "agent", can_reload=agent_reloads)
            stack.push_async_callback(self.agent.stop)
            await self.agent.start()
            operator = holdfast.admin.connect(cluster.url, cluster.operator_key, timeout=PATIENCE_S)
            self.operator = await stack.enter_async_context(operator)
            yield

    async def together(self, what: str, action: Callable[[], object]) -> float:
        """Wait for all other cases, run ``action`` once for all of them, and return the time at which it was done."""
        done = asyncio.get_running_loop().create_future()
        self._waiting.append(done)
        if len(self._waiting) == 1:
            await self._run_when_all_wait(what, action)
        self._arrival.set()
        return await done

    def leave(self) -> None:
        """Stop waiting for a case that has ended."""
        self._cases -= 1
        self._arrival.set()

    async def _run_when_all_wait(self, what: str, action: Callable[[], object]) -> None:
        while len(self._waiting) < self._cases:
            self._arrival.clear()
            await self._arrival.wait()
        waiting, self._waiting = self._waiting, []
        began_at = time.monotonic()
        self.faults.note(what)
        try:
            if inspect.isawaitable(result := action()):
                await result
        except Exception as error:  # noqa: BLE001 - each case reports it
            for done in waiting:
                done.set_exception(error)
            return
        self.faults.note(what, "(done)")
        self.longest_fault_s = max(self.longest_fault_s, time.monotonic() - began_at)
        for done in waiting:
            done.set_result(time.monotonic())

    async def restart_router(self, number: signal.Signals) -> None:
        def restart() -> None:
            self.cluster.router.signal(number)
            assert self.cluster.router.wait(time.monotonic() + PATIENCE_S) is not None, "the router did not exit"
            self.cluster.restart_router()
            self.cluster.ready()

        await asyncio.to_thread(restart)

    async def restart_node(self) -> None:
        def restart() -> None:
            self.cluster.restart(1)
            self.cluster.ready(all_nodes=True)

        await asyncio.to_thread(restart)
