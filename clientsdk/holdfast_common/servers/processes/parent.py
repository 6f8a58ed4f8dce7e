"""The parent of a service with several processes. It runs the children, and speaks for them to probes and systemd."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from holdfast_common.servers.settings import Configuration
from holdfast_common.servers.systemd import report_start
from holdfast_common.servers.telemetry.pages import merge_pages

from .channel import Channel
from .child import EXIT_REMOVED, VARIABLE, Scrape

TICK_S: Final = 0.5
SILENT_TICKS: Final = 4
"""The number of ticks without a message after which a child is unready, and missing from the metrics page. Ticks do not
count the time for which the whole machine was suspended."""
RESTART_S: Final = 1.0
STOP_S: Final = 25.0
"""The time that the children get to stop, which is less than Kubernetes gives the parent by default."""
EXIT_DATA: Final = 3
EXIT_INCOMPLETE: Final = 6
FINAL_EXIT_CODES: Final = (2, EXIT_DATA, EXIT_REMOVED)
"""The codes for invalid settings, unusable data and removal, which a restart cannot fix."""

log = logging.getLogger("holdfast.parent")


class _Child:
    """One child, across its restarts."""

    def __init__(self, number: int, command: Sequence[str], configuration: Configuration, scrape: Scrape) -> None:
        self.number = number
        self._command = [sys.executable, "-m", *command]
        self._environment = configuration.environment(os.environ)
        self._environment.pop("NOTIFY_SOCKET", None)
        self._handlers = {"page": scrape}
        self._starts = self._silent_ticks = 0
        self._channel: Channel | None = None
        self._exit: asyncio.Future[int] | None = None
        self.pid = 0
        """The process's id until it has been reaped, and then 0."""
        self.has_started = False
        """Whether the running process has responded."""
        self.failure = 0
        """The exit code with which it has failed, until it starts again."""
        self._why_not_voting, self._is_cluster_down, self._is_ready = "", False, False

    async def run(self, silent_s_max: float) -> int:
        """Run one process, and return its exit code, which is negative for a signal."""
        ours, theirs = socket.socketpair()
        with theirs:
            theirs.set_inheritable(True)
            place = {VARIABLE: f"{self.number},{os.getpid()},{theirs.fileno()},{self._starts}"}
            self.pid = os.posix_spawn(sys.executable, self._command, self._environment | place)  # noqa: ASYNC221 - it does not wait
        self._starts += 1
        self._exit = asyncio.get_running_loop().create_future()
        self._channel, self._silent_ticks = Channel(ours, self._handlers), 0
        tasks = [asyncio.create_task(each) for each in (self._channel.run(self._on_message), self._tick(silent_s_max))]
        try:
            code = await self._exit
            if code > 0 or (code and not self.has_started):
                self.failure = code if code > 0 else 128 - code  # A shell reports a signal in this way.
            return code
        finally:
            self.has_started = False
            for task in tasks:
                task.cancel()

    def on_exit(self, code: int) -> None:
        assert self._exit is not None
        self.pid = 0
        self._exit.set_result(code)

    def send_signal(self, signum: int) -> None:
        if self.pid:
            os.kill(self.pid, signum)

    def _on_message(self) -> None:
        self.has_started, self.failure, self._silent_ticks = True, 0, 0

    async def _tick(self, silent_s_max: float) -> None:
        assert self._channel is not None
        await asyncio.sleep(TICK_S)
        status = None
        while self._silent_ticks * TICK_S < silent_s_max:
            if status is None or (status.done() and self._silent_ticks <= SILENT_TICKS):
                status = self._channel.request("status", False)
                status.add_done_callback(lambda done: self._note_status(done.result()))
            await asyncio.sleep(TICK_S)
            self._silent_ticks += self.has_started
            if self._silent_ticks > SILENT_TICKS:
                self._channel.abandon_requests()
        log.error("a process does not respond and is killed", extra={"child": self.number})
        self.send_signal(signal.SIGKILL)

    def _note_status(self, status: list[Any] | None) -> None:
        if status is not None:
            _, self._why_not_voting, self._is_cluster_down = status

    @property
    def _why_absent(self) -> str:
        if self.failure:
            return f"it has exited with code {self.failure}; see its lines in the log"
        if not self.has_started:
            return "it is starting"
        return "it does not respond" if self._silent_ticks > SILENT_TICKS else ""

    async def request(self, name: str, *arguments: object) -> Any:
        """Return the child's response, or None if it is down or falls silent."""
        return None if self._why_absent or self._channel is None else await self._channel.request(name, *arguments)

    async def why_unready(self) -> str:
        self._note_status(status := await self.request("status", True))
        self._is_ready = status is not None and not status[0] and not status[1]
        return (self._why_absent or "it has stopped") if status is None else str(status[0])

    def why_not_voting(self) -> str:
        return self._why_absent or self._why_not_voting

    def has_done_its_part(self) -> bool:
        """Return whether the child was ready at the last check, or can only wait for its cluster."""
        return not self._why_absent and (self._is_ready or self._is_cluster_down)


class Parent:
    """Runs ``python -m`` with ``command`` once for each configuration, whose key is the child's number.

    Children get their settings from the parent, so a restarted child ignores later edits of the file. A child that is
    silent for ``silent_s_max`` is killed. Use the event loop of asyncio, because uvloop reserves SIGCHLD.
    """

    def __init__(
        self, command: Sequence[str], configurations: Mapping[int, Configuration], silent_s_max: float = float("inf")
    ) -> None:
        self._children = [_Child(number, command, each, self.scrape) for number, each in sorted(configurations.items())]
        self._silent_s_max = silent_s_max
        self._stopping = asyncio.Event()
        self._exit_code = 0
        self.hangup = asyncio.Event()
        """The event that SIGHUP sets, for the parent's own certificates."""

    async def run(self, *, needs_all: bool = False) -> int:
        """Run the children until SIGTERM or SIGINT, or until none can start. Return the service's exit code.

        With ``needs_all``, a start for which systemd waits ends with ``EXIT_INCOMPLETE`` if a child stays down.
        """
        loop = asyncio.get_running_loop()
        for signum in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signum, self._stopping.set)
        loop.add_signal_handler(signal.SIGHUP, self._forward_hangup)
        loop.add_signal_handler(signal.SIGCHLD, self._reap)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self._supervise(child)) for child in self._children]
            fail = partial(self._end, EXIT_INCOMPLETE) if needs_all else None
            report = group.create_task(
                report_start(self.why_unready, self._is_cluster_down, self.why_not_voting, self._is_incomplete, fail)
            )
            await self._stopping.wait()
            report.cancel()
            for signum in (signal.SIGTERM, signal.SIGKILL):
                for child in self._children:
                    child.send_signal(signum)
                await asyncio.wait(tasks, timeout=STOP_S)
        return self._exit_code

    def _end(self, code: int, reason: str) -> None:
        log.critical("the server ends", extra={"why": reason, "exit_code": code})
        self._exit_code = code
        self._stopping.set()

    def _forward_hangup(self) -> None:
        self.hangup.set()
        for child in self._children:
            if child.has_started:  # Until then, the signal would end it.
                child.send_signal(signal.SIGHUP)

    def _reap(self) -> None:
        """Collect all processes that have exited. The first process of a container also inherits orphans."""
        with suppress(ChildProcessError):
            while (exited := os.waitpid(-1, os.WNOHANG))[0]:
                for child in self._children:
                    if child.pid == exited[0]:
                        child.on_exit(os.waitstatus_to_exitcode(exited[1]))

    async def _supervise(self, child: _Child) -> None:
        while not self._stopping.is_set():
            fields: dict[str, object] = {"child": child.number}
            try:
                fields["exit_code"] = await child.run(self._silent_s_max)
            except OSError as error:  # The machine is short of memory or processes, and the siblings must go on.
                fields["why"] = str(error)
            if self._stopping.is_set():
                return
            if all(each.failure for each in self._children):
                self._end(next((each.failure for each in self._members), EXIT_DATA), "no process can start")
            elif child.failure == EXIT_REMOVED:
                log.warning("a process has been removed from the cluster", extra={"child": child.number})
                return
            elif child.failure in FINAL_EXIT_CODES:
                log.error("a process has stopped and stays down", extra=fields)
                return
            else:
                log.warning("a process has stopped and will be restarted", extra=fields)
                with suppress(TimeoutError):
                    async with asyncio.timeout(RESTART_S):
                        await self._stopping.wait()

    @property
    def _members(self) -> list[_Child]:
        return [child for child in self._children if child.failure != EXIT_REMOVED]

    async def why_unready(self) -> str:
        """Return the reasons for which children are not ready, or an empty string if all are."""
        members = self._members
        reasons = await asyncio.gather(*(child.why_unready() for child in members))
        return "the service is stopping" if self._stopping.is_set() else _describe(members, reasons)

    def why_not_voting(self) -> str:
        return _describe(self._members, [child.why_not_voting() for child in self._members])

    def _is_cluster_down(self) -> bool:
        return all(child.has_done_its_part() for child in self._members)

    def _is_incomplete(self) -> bool:
        return any(child.failure in FINAL_EXIT_CODES for child in self._members)

    async def scrape(self, accept: str, zero_period_s: float = 0.0) -> tuple[str, bytes]:
        """Return the media type and the body of one page with the metrics of all children."""
        members = self._members
        pages = await asyncio.gather(*(child.request("page", accept, zero_period_s) for child in members))
        texts = {child.number: page and page[1].decode() for child, page in zip(members, pages, strict=True)}
        media_type = next((page[0] for page in pages if page), "text/plain; version=0.0.4; charset=utf-8")
        return media_type, (await asyncio.to_thread(merge_pages, texts)).encode()


def _describe(children: Sequence[_Child], reasons: Sequence[str]) -> str:
    """Return each reason once, after the numbers of the children that give it."""
    numbers: dict[str, list[str]] = {}
    for child, reason in zip(children, reasons, strict=True):
        if reason:
            numbers.setdefault(reason, []).append(str(child.number))
    return "; ".join(f"process {', '.join(each)}: {reason}" for reason, each in numbers.items())
