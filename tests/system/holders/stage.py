"""The cluster, proxy and agent that all ways share during one scenario."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import signal
import ssl
import sys
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import holdfast.admin
from holdfast.cluster import LocalCluster, Shape
from tests.support.agent import AgentProcess
from tests.support.proxy import Proxy

from .holder import PATIENCE_S, Timeline, wait_until
from .ways import HOLDFAST

STARTS_MAX = 4
"""The number of programs that may start at once. More would starve the holders that must renew their locks."""


def environment(**settings: str) -> dict[str, str]:
    """Return the environment of a process that knows the service by ``settings`` alone."""
    ours = ("HOLDFAST_URL", "HOLDFAST_API_KEY", "HOLDFAST_API_KEY_FILE", "HOLDFAST_OPERATOR_KEY", "HOLDFAST_CA")
    return {name: value for name, value in os.environ.items() if name not in ours} | settings


class HostedAgentProcess(AgentProcess):
    """An agent whose command line starts with ``prefix``."""

    def __init__(self, prefix: list[str], path: Path, *arguments: str, **options: Any) -> None:
        super().__init__(path, *arguments, **options)
        self._command[:0] = prefix


class StageProxy(Proxy):
    def admit_new_connections(self) -> None:
        """Let new connections work. Those that drop data go on doing so."""
        self._passes_requests = self._passes_responses = True


class Agent:
    """An agent whose methods wait without blocking the event loop."""

    def __init__(self, stage: Stage, name: str, *options: str, can_reload: bool = False) -> None:
        self._guardian = stage.cluster.guardian
        self._agent = HostedAgentProcess(
            stage.prefix, stage.folder / f"{name}.sock", *options, env=environment(**stage.settings),
            executable=HOLDFAST if can_reload else None, start_new_session=True, preexec_fn=self._guardian.enlist,
        )  # fmt: skip
        self.url = self._agent.url

    async def start(self) -> None:
        self._agent.spawn()
        await wait_until(self._agent.is_ready, "the agent to listen")

    def send(self, number: signal.Signals) -> None:
        self._agent.process.send_signal(number)

    async def stop(self, number: signal.Signals = signal.SIGKILL) -> None:
        self._guardian.drop(self._agent.process.pid)
        self.send(number)
        await wait_until(lambda: self._agent.process.poll() is not None, "the agent to exit")

    async def restart(self, number: signal.Signals) -> None:
        await self.stop(number)
        await self.start()

    async def reload(self) -> None:
        self._agent.begin_reload()
        await wait_until(self._agent.is_ready, "the agent to reload")


class Stage:
    """Holders and the agent reach the router through the proxy. The suite's own clients connect directly."""

    cluster: LocalCluster
    operator: holdfast.admin.Admin
    agent: Agent
    settings: dict[str, str]
    """The variables by which holders find the proxy."""
    tls: ssl.SSLContext | None = None

    def __init__(self, folder: Path, built: Path, cases: int) -> None:
        self.folder = folder
        self.built = built
        self.proxy = StageProxy()
        self.prefix: list[str] = []
        """The start of a command line that runs on the holders' machine."""
        self.faults = Timeline("stage", 0)
        self.starting = asyncio.Semaphore(STARTS_MAX)
        self.longest_fault_s = 0.0
        self._shift = folder / "shift"
        self._cases = cases
        self._waiting: list[asyncio.Future] = []
        self._arrival = asyncio.Event()

    @contextlib.asynccontextmanager
    async def running(self, *, agent_reloads: bool) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as stack:
            self._start_service(stack)
            self.agent = Agent(self, "agent", can_reload=agent_reloads)
            stack.push_async_callback(self.agent.stop)
            await self.agent.start()
            operator = holdfast.admin.connect(
                self.cluster.url, self.cluster.operator_key, tls=self.tls, timeout=PATIENCE_S
            )
            self.operator = await stack.enter_async_context(operator)
            yield

    def _start_service(self, stack: contextlib.AsyncExitStack) -> None:
        """Start the cluster and the proxy, and set ``cluster`` and ``settings``."""
        self.cluster = cluster = stack.enter_context(LocalCluster(shape=Shape(1, 2, 1)))
        stack.enter_context(self.proxy)
        self.settings = {
            "HOLDFAST_URL": "holdfast://" + self._forward(cluster.url.removeprefix("holdfast://")),
            "HOLDFAST_HTTP_URL": "http://" + self._forward(cluster.http_url.removeprefix("http://")),
            "HOLDFAST_GRPC": self._forward(cluster.grpc_address),
            "HOLDFAST_RESP_URL": "redis://" + self._forward(cluster.resp_address),
        }

    def _forward(self, address: str) -> str:
        return f"127.0.0.1:{self.proxy.forward(address)}"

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

    def use_shifted_clock(self) -> None:
        """Give the Python holders and agents that start from now on a clock that :meth:`shift_clock` moves."""
        self._shift.touch()
        self.prefix = [sys.executable, "-m", "tests.system.holders.programs.shifted_clock", str(self._shift)]

    def shift_clock(self, hours: int) -> None:
        os.truncate(self._shift, self._shift.stat().st_size + hours)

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
