"""Kills process groups when the process that started them dies or misses a deadline.

The guardian runs as a separate program in its own session, so it is unaffected if its parent is killed or suspended or
loses its terminal. It reads commands from standard input: ``add GROUP``, ``drop GROUP`` and ``deadline SECONDS`` (on a
clock that keeps running during suspend; ``inf`` for none). At the end of input or at the deadline, it kills every
registered group and all descendants of their members. The program imports only the standard library, which is why the
functions that find descendants are also defined here.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
import time
from collections.abc import Callable

_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
_CLOCK_CHECK_S = 1.0
"""The longest wait between clock checks while a deadline is set, because select() does not count system suspend."""
_PROC_SCANS_MAX = 10
_KILL_ROUNDS_MAX = 100
"""The most rounds of killing, in case some processes cannot be killed and keep forking."""


class Process:
    """A row of the system's process table."""

    __slots__ = ("group", "identity", "ignored_signals", "parent", "pid", "zombie")

    def __init__(self, pid: int, state: bytes, parent: bytes, group: bytes, started: bytes, ignored: int = 0) -> None:
        self.pid, self.parent, self.group = pid, int(parent), int(group)
        self.zombie = state.startswith(b"Z")
        self.identity = (pid, started)
        """The process id and start time, which distinguish this process from a later one with the same id."""
        self.ignored_signals = ignored
        """A mask of the signals that the process ignores, or 0 where that is unknown."""


def read_processes() -> list[Process]:
    """Return all processes that can be seen, or none if the system does not show them."""
    try:
        return _read_proc() if sys.platform == "linux" else _read_ps()
    except OSError:
        return []


def _read_proc() -> list[Process]:
    if os.readlink("/proc/self") != str(os.getpid()):
        return []  # /proc belongs to another PID namespace, where the ids mean other processes
    processes: list[Process] = []
    seen: set[str] = set()
    # A process may fork and exit between the listing and the reading. Its child is in the next listing.
    for _ in range(_PROC_SCANS_MAX):
        new = {name for name in os.listdir("/proc") if name.isdigit()} - seen
        if not new:
            break
        seen |= new
        for name in new:
            with contextlib.suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
                fields = file.read().rpartition(b")")[2].split()
                processes.append(Process(int(name), fields[0], fields[1], fields[2], fields[19], int(fields[30])))
    return processes


def _read_ps() -> list[Process]:
    import subprocess  # noqa: PLC0415 - slow to import, and not needed on Linux

    command = ["/bin/ps", "-A", "-o", "pid=", "-o", "state=", "-o", "ppid=", "-o", "pgid=", "-o", "lstart="]
    lines = subprocess.run(command, capture_output=True, check=False).stdout.splitlines()
    rows = (line.strip().split(None, 4) for line in lines)
    return [Process(int(pid), state, parent, group, started) for pid, state, parent, group, started in rows]


def with_descendants(table: list[Process], is_root: Callable[[Process], bool]) -> list[Process]:
    """Return the roots and all their descendants, each parent before its children."""
    children: dict[int, list[Process]] = {}
    for process in table:
        children.setdefault(process.parent, []).append(process)
    processes = {process.pid: process for process in table if is_root(process)}
    pending = list(processes)
    while pending:
        new = {child.pid: child for child in children.get(pending.pop(), ()) if child.pid not in processes}
        processes.update(new)
        pending.extend(new)
    ordered = [process for process in processes.values() if process.parent not in processes]
    for process in ordered:
        ordered.extend(children.get(process.pid, ()))
    return ordered


def send_signal(target: int, signum: int) -> None:
    """Signal a process, or the group ``-target``, unless it has ended or belongs to another user."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(target, signum)


def kill_all(find: Callable[[], list[Process]]) -> None:
    """Kill the processes that ``find`` returns, and repeat that for those that they forked meanwhile."""
    killed: set[tuple[int, bytes]] = set()
    for _ in range(_KILL_ROUNDS_MAX):
        new = [process for process in find() if process.identity not in killed]
        if not new:
            return
        for process in new:
            send_signal(process.pid, signal.SIGKILL)
            killed.add(process.identity)


def _kill_groups(groups: set[int]) -> None:
    def find() -> list[Process]:
        processes = with_descendants(read_processes(), lambda process: process.pid in groups or process.group in groups)
        return [process for process in processes if process.pid not in groups]

    if not groups:
        return
    # The leaders are killed last: a leader that adopts orphans is the only link to them.
    targets = [*groups, *(-group for group in groups)]
    for target in targets:
        send_signal(target, signal.SIGSTOP)
    kill_all(find)
    for target in targets:
        send_signal(target, signal.SIGKILL)
    groups.clear()


def _apply_command(line: bytes, groups: set[int], deadline: float) -> float:
    """Apply a line from the parent to the watched process groups, and return the time at which to kill them."""
    command, _, value = line.partition(b" ")
    if command == b"add":
        groups.add(int(value))
    elif command == b"drop":
        groups.discard(int(value))
    elif command == b"deadline":
        return float(value)
    return deadline


def guard(input_fd: int) -> None:
    """Read commands from the parent, and kill the registered process groups when the pipe closes or time is up."""
    groups: set[int] = set()
    deadline = float("inf")
    pending = b""
    while True:
        remaining_s = deadline - time.clock_gettime(_CLOCK)
        if remaining_s <= 0:
            _kill_groups(groups)
            remaining_s = float("inf")  # Keep the deadline, so that it also applies to groups that are added later.
        timeout = None if remaining_s == float("inf") else min(remaining_s, _CLOCK_CHECK_S)
        if not select.select([input_fd], [], [], timeout)[0]:
            continue
        data = os.read(input_fd, 65536)
        if not data:
            _kill_groups(groups)
            return
        *lines, pending = (pending + data).split(b"\n")
        for line in lines:
            deadline = _apply_command(line, groups, deadline)


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    guard(sys.stdin.fileno())
