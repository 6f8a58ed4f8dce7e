"""A process that holds a lock in one way, and what it has reported. ``programs`` describes the reports."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from tests.cli.processes import gone

from .ways import ROOT, Arguments, Trait, Way

PATIENCE_S = 20
"""How long the suite waits for something that should happen at once."""
START_S = 90
"""How long it waits for a new program's first request. A JVM needs seconds of CPU time for that, and shares the cores
with over a hundred other holders."""
POLL_S = 0.05
LOST_EXIT_CODES = {"cli": 70, "shell": 143}
TIMEOUT_EXIT_CODE = 75
HOLDER_VARIABLE = "PYTEST_HOLDER"
"""The environment variable that identifies all processes of one holder."""


class Late(AssertionError):
    """Something has not happened in time."""


class NotKept(AssertionError):
    """A holder has lost a lock that it should have kept through a short outage."""


async def wait_until(condition: Callable[[], object], what: str, timeout_s: float = PATIENCE_S):
    """Return the first true result of ``condition``, which may be a coroutine function."""
    deadline = time.monotonic() + timeout_s
    while True:
        is_last_try = time.monotonic() > deadline
        result = condition()
        if result := await result if inspect.isawaitable(result) else result:
            return result
        if is_last_try:
            raise Late(f"waited {timeout_s} s for {what}")
        await asyncio.sleep(POLL_S)


def _processes_with(setting: str) -> Iterator[int]:
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if setting.encode() in (folder / "environ").read_bytes().split(b"\0"):
                yield int(folder.name)


def _signal_groups(groups: set[int], number: signal.Signals) -> None:
    for group in groups:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(group, number)


class Report(NamedTuple):
    at: float
    event: str
    details: tuple[str, ...] = ()


class Timeline:
    """The reports of one caller that asked for a lock."""

    def __init__(self, label: str, ttl_s: int) -> None:
        self.label = label
        self.ttl_s = ttl_s
        self.reports = [Report(time.monotonic(), "started")]

    def note(self, event: str, *details: object) -> None:
        self.reports.append(Report(time.monotonic(), event, tuple(map(str, details))))

    def all(self, event: str) -> list[Report]:
        return [report for report in self.reports if report.event == event]

    def first(self, event: str) -> Report | None:
        return next((report for report in self.reports if report.event == event), None)

    @property
    def token(self) -> int:
        return int(self.first("granted").details[0])

    @property
    def outcome(self) -> str:
        ended = self.first("ended")
        return ended.details[0] if ended else ""


class Holder(Timeline):
    def __init__(
        self, label: str, way: Way, given: Arguments, environment: dict[str, str], prefix: list[str], *options: str
    ) -> None:
        super().__init__(label, given.ttl_s)
        self.way = way
        self._finish = given.finish
        self._errors = Path(f"{given.finish}.errors")
        self._unread = b""
        environment = environment | {HOLDER_VARIABLE: str(given.finish), "TMPDIR": str(given.finish.parent)}
        command = [*prefix, *way.command(given)]
        at = command.index("--") if "--" in command else len(command)
        with self._errors.open("wb") as errors:
            self._process = subprocess.Popen(
                [*command[:at], *options, *command[at:]], env=environment, cwd=ROOT, start_new_session=True,
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors,
            )  # fmt: skip
        os.set_blocking(self._process.stdout.fileno(), False)
        asyncio.get_running_loop().add_reader(self._process.stdout, self._read)

    @property
    def errors(self) -> str:
        return self._errors.read_text(errors="replace")

    async def reported(self, event: str, timeout_s: float = PATIENCE_S) -> Report:
        def find() -> Report | None:
            self._note_exit()
            found = self.first(event)
            can_come = not self.first("ended") or (event == "repeated" and self._process.returncode is None)
            assert found or can_come, f"{self.label} ended with {self.outcome!r} and did not report {event!r}"
            return found

        return await wait_until(find, f"{self.label} to report {event!r}", timeout_s)

    async def stops_work(self, timeout_s: float) -> None:
        """Wait until the work has stopped. A job that is still cleaning up at its lock's deadline is killed instead."""

        def has_stopped() -> bool:
            self._note_exit()
            job = self.first("job")
            return bool(self.first("stopped") or (job and self.first("lost") and gone(int(job.details[0]))))

        await wait_until(has_stopped, f"{self.label} to stop its work", timeout_s)

    async def ends_with(self, outcome: str, timeout_s: float = PATIENCE_S) -> None:
        await self.reported("ended", timeout_s)
        if self.outcome != outcome:
            failure = NotKept if (outcome, self.outcome) == ("ok", "lost") else AssertionError
            raise failure(f"{self.label} must end with {outcome!r}, got {self.outcome!r}")

    def end_work(self) -> None:
        self._finish.touch()

    async def finish(self) -> None:
        """Let the program end its work, which must succeed."""
        self.end_work()
        await self.ends_with("ok")

    def send(self, number: signal.Signals) -> None:
        self.note(number.name)
        self._process.send_signal(number)

    def interrupt(self) -> None:
        """Press Ctrl-C."""
        self.note("SIGINT")
        os.killpg(self._process.pid, signal.SIGINT)

    def kill(self) -> None:
        """Kill the program and its command at one moment, as a failure of the machine does."""
        groups = self._process_groups()
        self.note("killed")
        for number in (signal.SIGSTOP, signal.SIGKILL):
            _signal_groups(groups, number)
        self._process.wait()

    def freeze(self) -> None:
        """Stop all of the holder's processes. The kernel keeps their connections open, and acknowledges data."""
        _signal_groups(self._process_groups(), signal.SIGSTOP)
        self.note("frozen")

    def _process_groups(self) -> set[int]:
        pids = [self._process.pid] if self._process.poll() is None else []
        if self.way.has(Trait.COMMAND):  # The command and the processes that watch it can have their own sessions.
            pids += _processes_with(f"{HOLDER_VARIABLE}={self._finish}")
        groups = set()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                groups.add(os.getpgid(pid))
        return groups

    async def exit(self) -> None:
        self._process.stdin.close()
        await wait_until(lambda: self._process.poll() is not None, f"{self.label} to exit")

    def close(self) -> None:
        self.kill()
        asyncio.get_running_loop().remove_reader(self._process.stdout)
        self._process.stdout.close()
        self._process.stdin.close()

    def _read(self) -> None:
        data = self._process.stdout.read()
        if data == b"":
            asyncio.get_running_loop().remove_reader(self._process.stdout)
        *lines, self._unread = (self._unread + (data or b"")).split(b"\n")
        for line in lines:
            event, at, *details = line.decode().split()
            self.reports.append(Report(float(at), event, tuple(details)))

    def _note_exit(self) -> None:
        if (code := self._process.poll()) is None:
            return
        self._read()
        if not self.first("ended"):
            self.note("ended", self._outcome_of(code), f"(exit code {code})")

    def _outcome_of(self, code: int) -> str:
        if self.first("SIGINT") and not self.first("granted"):
            return "cancelled" if code in (-signal.SIGINT, 128 + signal.SIGINT, 128 + signal.SIGTERM) else "error"
        if not self.way.has(Trait.COMMAND):
            return "error"
        if self.first("granted"):
            return {0: "ok", LOST_EXIT_CODES[self.way.id.partition("_")[0]]: "lost"}.get(code, "error")
        # A caller of --once-per that skips the job exits with 0.
        return "timeout" if code == (0 if self.way.recipe == "once" else TIMEOUT_EXIT_CODE) else "error"
