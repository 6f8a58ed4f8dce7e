"""The watchdog process. It imports only the standard library, so that it starts fast and stays small.

Each line on its standard input lists the steps that the node's threads are running. A step that stays listed is a hang.
"""

import contextlib
import datetime
import json
import os
import select
import signal
import sys
import threading
import time

HANG_TICKS = 60
"""The number of ticks after which a step is a hang. A suspension of the machine costs one tick, however long it is."""
DUMP_SIGNAL, EXIT_SIGNAL = signal.SIGUSR1, signal.SIGALRM
REPORT_S = 1.0
"""The time for the node to send its stacks, and again for the log to accept the line."""


def _read() -> str:
    """Return what the node has sent. Exit if it has ended."""
    try:
        return os.read(0, 1 << 20).decode(errors="replace") or sys.exit()
    except BlockingIOError:
        return ""


def _is_stopped(pid: int) -> bool:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/stat", "rb") as stat:
        return stat.read().rpartition(b") ")[2].startswith((b"T", b"t"))
    return False


def _await_hang(owner_pid: int, tick_s: float) -> str:
    """Return the thread whose step does not end. Time does not count while the process ``owner_pid`` is stopped."""
    hangup = select.poll()
    hangup.register(0, select.POLLHUP)
    ages: dict[str, int] = {}
    while True:
        hangup.poll(1000 * tick_s)
        if lines := _read().splitlines():
            ages = {step: ages.get(step, 0) for step in lines[-1].split(",")}
        for step in () if _is_stopped(owner_pid) else ages:
            ages[step] += 1
            if ages[step] > HANG_TICKS:
                return step.partition("#")[0]


def _end_node(pid: int, fields: dict[str, object]) -> None:
    os.kill(pid, DUMP_SIGNAL)
    time.sleep(REPORT_S)
    now = datetime.datetime.now(datetime.UTC).isoformat()[:-6] + "Z"
    line = {"event": "the node hangs and is killed", "level": "critical", **fields, "stacks": _read(), "timestamp": now}
    # A log that blocks may be the cause of the hang.
    writer = threading.Thread(target=os.write, args=(2, f"{json.dumps(line)}\n".encode()), daemon=True)
    writer.start()
    writer.join(REPORT_S)
    # The first process of a container ignores a SIGKILL from inside.
    for signum in (EXIT_SIGNAL, signal.SIGCONT) if pid == 1 else (signal.SIGKILL,):
        os.kill(pid, signum)


def _main(pid: int, owner_pid: int, tick_s: float, fields: dict[str, object]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    if os.fork():  # The node waits only for the start, and has no child to reap later.
        os._exit(0)
    thread = _await_hang(owner_pid, tick_s)
    _end_node(pid, fields | {"why": f"{thread} has made no progress for {HANG_TICKS * tick_s:g} s"})


if __name__ == "__main__":
    _main(*json.loads(sys.argv[1]))
