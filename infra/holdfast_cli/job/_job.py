"""Starts a command, and finds, signals and waits for all of its descendants."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import marshal
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import holdfast
from holdfast.cluster import Guardian
from holdfast.cluster.guardian import Process, kill_all, read_processes, send_signal, with_descendants

from ._orphans import Orphans, set_subreaper
from .lookup import start_error

_REAPER = Path(holdfast.__file__).parent / "cli" / "_reaper.py"
"""The reaper program. It must stay at this path, by which the commands of other releases recognize it."""
_POLL_S = 0.05


def _is_reaper(process: Process) -> bool:
    """Return whether a process is the helper that ``holdfast`` starts as the parent of a user's command."""
    try:
        argv = Path(f"/proc/{process.pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return False
    return len(argv) > 3 and argv[3].endswith(b"/holdfast/cli/_reaper.py")


def _has_left_service(pid: int) -> bool:
    """Return whether a process is outside this one's control group, as after ``su`` or ``systemd-run --scope``."""
    try:
        ours, theirs = (Path(f"/proc/{each}/cgroup").read_bytes().splitlines() for each in ("self", pid))
    except OSError:
        return False
    return not all(map(bytes.startswith, theirs, ours))


def _without_nested_jobs(members: list[Process]) -> list[Process]:
    """Leave out the descendants of a nested ``holdfast`` process, which forwards signals to its own command."""
    nested_runners = {process.parent for process in members if _is_reaper(process)} & {
        process.pid for process in members
    }
    nested_pids = {
        process.pid for process in with_descendants(members, lambda process: process.parent in nested_runners)
    }
    return [process for process in members if process.pid not in nested_pids]


class Job:
    """The processes of one command, which runs as a child of :mod:`holdfast.cli._reaper`.

    On Linux the job is exactly the descendants of that process. If it is killed, this process adopts them. Other
    systems give orphans to init. There the job is the command's process group, the processes that were seen in the job
    before, and the descendants of both.
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        guardian: Guardian,
        on_signal: Callable[[int], None],
    ) -> None:
        self._on_signal = on_signal
        self._command = command
        self._environment = environment
        self._guardian = guardian
        self._helper_processes: list[subprocess.Popen[bytes]] = []
        """The child processes that are registered with the guardian. Their ids stay reserved until :meth:`close`."""
        self._process_group: int | None = None
        self._reaper_pid: int | None = None
        self._reaper_has_ended = self._reaper_was_killed = False
        self._orphans = Orphans()
        self._reaper_reports = asyncio.StreamReader()
        self._transport: asyncio.Transport | None = None
        self._command_pid: int | None = None
        """The process id of the command while it runs."""
        self._known_members: set[tuple[int, bytes]] = set()
        self._termination_signals: dict[tuple[int, bytes], int] = {}
        """The signal that was sent to each process to terminate it."""

    async def start(self, *, own_group: bool, mask: Iterable[int], relayed: Sequence[int]) -> None:
        """Create the command's process. Raises :class:`CommandError` if that fails.

        The process blocks all signals until :meth:`run_command`, and then gets the signal mask ``mask``. The signals
        ``relayed`` are passed to ``on_signal`` when they are sent to the command's parent.
        """
        try:
            channel = self._start_reaper(own_group)
        except OSError as error:
            raise start_error(self._command[0], error.errno or errno.EAGAIN) from None
        self._orphans.start()
        transport, _ = await asyncio.get_running_loop().create_unix_connection(
            lambda: asyncio.StreamReaderProtocol(self._reaper_reports), sock=channel
        )
        self._transport = transport
        command = [os.fsencode(word) for word in self._command]
        environment = {os.fsencode(name): os.fsencode(value) for name, value in self._environment.items() if name}
        transport.write(marshal.dumps((command, environment, [*map(int, mask)], [*map(int, relayed)])))
        self._command_pid = await self._read_report()

    def _start_reaper(self, own_group: bool) -> socket.socket:
        """Start the helper that will be the command's parent, register it with the watchdog, and return its socket."""
        if own_group:
            # A process that exits at once leads the group. As the leader, the command could not call setsid(2).
            leader = subprocess.Popen(
                [sys.executable, "-V"],
                stdout=subprocess.DEVNULL,
                process_group=0,
                preexec_fn=self._guardian.enlist,  # noqa: PLW1509 - system calls only, no lock is taken
            )
            self._helper_processes.append(leader)
            self._process_group = leader.pid
        all_signals = signal.valid_signals()
        parent_end, child_end = socket.socketpair()

        def prepare() -> None:
            signal.pthread_sigmask(signal.SIG_BLOCK, all_signals)
            self._guardian.enlist()
            child_end.set_inheritable(True)
            set_subreaper(enabled=True)

        with child_end, contextlib.ExitStack() as on_error:
            on_error.enter_context(parent_end)
            reaper = subprocess.Popen(
                [sys.executable, "-I", "-S", str(_REAPER), str(child_end.fileno())],
                close_fds=False,  # The command gets inherited descriptors. Those that Python opened close on exec.
                process_group=self._process_group,
                preexec_fn=prepare,  # noqa: PLW1509 - system calls only, no lock is taken
            )
            on_error.pop_all()
        self._helper_processes.append(reaper)
        self._reaper_pid = reaper.pid
        return parent_end

    async def _read_report(self) -> int | None:
        """Return the number in the reaper's next report, or None if the reaper has ended."""
        if self._reaper_has_ended:
            return None
        try:
            while (line := await self._reaper_reports.readline()).startswith(b"signal "):
                self._on_signal(int(line.split()[1]))
        except ConnectionError:
            line = b""
        kind, _, value = line.partition(b" ")
        if kind == b"failed":
            raise start_error(self._command[0], int(value))
        if kind in (b"started", b"ended"):
            return int(value)
        self._reaper_has_ended = True
        if kind != b"done":
            self._reaper_was_killed = True
            self.kill()  # The guardian cannot find the job without the reaper.
        return None

    async def run_command(self) -> int:
        """Run the command until it has ended. Return its exit code, or minus the signal that killed it.

        Raises :class:`CommandError` if the command cannot be run.
        """
        assert self._transport is not None, "start() comes first"
        if self._process_group is None:
            self._find_members()  # Record the members now, so that they can be found if the reaper is killed.
        self._transport.write(b"\n")
        status = await self._read_report()
        self._command_pid = None
        return -signal.SIGKILL if status is None else status

    async def wait_for_all(self, timeout_s: float) -> bool:
        """Wait for the other processes after the command has ended. Return whether all of them have ended."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._read_report()
                while self.running_pids():
                    if self._reaper_was_killed:
                        self.kill()  # This process may have got more children since the first kill.
                    await asyncio.sleep(_POLL_S)
                return True
        return False

    def running_pids(self) -> list[int]:
        """Return the ids of the processes that have not ended."""
        return [process.pid for process in self._find_members() if not process.zombie]

    def notify(self, signum: int, signalled_group: int | None = None) -> None:
        """Signal the job's processes in the command's process group, unless that group already got the signal
        (``signalled_group``)."""
        table = read_processes()
        members = _without_nested_jobs(self._find_members(table))
        groups = {process.group for process in members if process.pid == self._command_pid} - {signalled_group}
        if table or signalled_group is None:
            self._signal_members(signum, [process for process in members if process.group in groups], table)

    def terminate(self, signum: int, signalled_group: int | None = None) -> None:
        """Signal all of the job's processes, except the process group ``signalled_group``, which already received the
        signal."""
        table = read_processes()
        members = self._find_members(table)
        recipients = _without_nested_jobs(members)
        self._record_termination(signum, recipients)
        if table or signalled_group is None:
            self._signal_members(signum, [process for process in recipients if process.group != signalled_group], table)
        self._signal_members(signal.SIGCONT, members, table)  # a stopped process cannot act on the signal

    def signal_command(self, signum: int, signalled_group: int | None = None) -> None:
        """Signal only the command's own process, unless it is in the process group ``signalled_group``."""
        with contextlib.suppress(ProcessLookupError):
            if self._command_pid is not None and os.getpgid(self._command_pid) != signalled_group:
                send_signal(self._command_pid, signum)

    def signal_outside_service(self, signum: int, *, command_only: bool) -> None:
        """Signal the job's processes that a signal to all processes of this service has missed."""
        for process in _without_nested_jobs(self._find_members()):
            if (process.pid == self._command_pid or not command_only) and _has_left_service(process.pid):
                send_signal(process.pid, signum)

    def mark_terminating(self, signum: int, group: int | None = None) -> None:
        """Record that another sender has sent a termination signal to the whole job, or to one process group."""
        members = self._find_members()
        self._record_termination(signum, [process for process in members if group in (None, process.group)])

    def _record_termination(self, signum: int, recipients: list[Process]) -> None:
        for process in recipients:
            if self._termination_signals.get(process.identity) != signal.SIGTERM:
                self._termination_signals[process.identity] = signum

    def resume(self) -> None:
        """Continue the job's stopped processes, which could not act on a signal."""
        table = read_processes()
        self._signal_members(signal.SIGCONT, self._find_members(table), table)

    def terminate_rest(self, *, skip_signalled: bool) -> None:
        """Send TERM to the processes that have not received it yet.

        With ``skip_signalled``, skip processes that are still handling another termination signal. The children of a
        terminating process are also skipped, because they may be doing its cleanup.
        """
        terminating: set[int] = set()
        for process in self._find_members():
            signum = self._termination_signals.get(process.identity)
            is_handling = signum is not None and not process.ignored_signals >> (signum - 1) & 1
            if (is_handling and (skip_signalled or signum == signal.SIGTERM)) or process.parent in terminating:
                terminating.add(process.pid)
            elif signum != signal.SIGTERM:
                self._termination_signals[process.identity] = signal.SIGTERM
                send_signal(process.pid, signal.SIGTERM)
                send_signal(process.pid, signal.SIGCONT)

    def kill(self) -> None:
        """Kill all of the job's processes."""
        self._kill_members()
        if self._reaper_pid is not None:
            send_signal(self._reaper_pid, signal.SIGCONT)  # A stopped reaper could not report the exit status.

    def abort(self) -> None:
        """Kill all of the job's processes, even if the command is still starting. Call :meth:`close` next."""
        if self._reaper_pid is not None:
            send_signal(self._reaper_pid, signal.SIGSTOP)
        self._kill_members()

    def close(self) -> None:
        """Terminate the helper processes. The guardian no longer covers processes of the job that are still running."""
        self._orphans.close()
        for helper in self._helper_processes:
            self._guardian.drop(helper.pid)
            helper.kill()
            helper.wait()
        if self._transport is not None:
            self._transport.close()

    def _kill_members(self) -> None:
        """Send SIGKILL to the job's processes, and then to any that they forked meanwhile."""
        table = read_processes()
        self._signal_members(signal.SIGKILL, self._find_members(table), table)
        kill_all(self._find_members)

    def _find_members(self, table: list[Process] | None = None) -> list[Process]:
        """Return the command's process and its descendants, and remember them in case they lose their parent."""

        def is_root(process: Process) -> bool:
            if self._reaper_was_killed and process in self._orphans:
                return True
            return (
                process.parent == self._reaper_pid
                or process.group == self._process_group
                or process.identity in self._known_members
            )

        members = with_descendants(read_processes() if table is None else table, is_root)
        members = [process for process in members if process.pid != self._reaper_pid]
        self._known_members = {process.identity for process in members}
        return members

    def _signal_members(self, signum: int, members: list[Process], table: list[Process]) -> None:
        """Signal each member once. A process group that contains only members is signalled as a whole, so that a newly
        forked process is not missed."""
        if table:
            pids = {process.pid for process in members}
            mixed_groups = {os.getpgrp(), *(process.group for process in table if process.pid not in pids)}
            targets = [process.pid if process.group in mixed_groups else -process.group for process in members]
        elif self._process_group is not None:  # The system provides no process table.
            targets = [-self._process_group]
        else:
            targets = [] if self._command_pid is None else [self._command_pid]
        for target in dict.fromkeys(targets):
            send_signal(target, signum)
