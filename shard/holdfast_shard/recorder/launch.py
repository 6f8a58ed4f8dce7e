"""Starts a recorder: ``python -m holdfast_shard.recorder.launch NODE_PID DIRECTORY BYTES``.

Its standard input is a socket to the node.
"""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import sys
from typing import Final

from holdfast_common.lifetime import die_with

MEMORY_BYTES: Final = 256 << 20
NICENESS: Final = 10
"""The amount by which the priority is below the node's, which gives a tenth of its share of a busy core. With 19, a
recorder on a busy machine could not even respond to probes."""


def _restrict() -> None:
    """Leave the CPU and the memory to the node, as far as the system allows."""
    with contextlib.suppress(OSError):
        os.nice(NICENESS)
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # A batch process does not interrupt a running one when it wakes up.
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    with contextlib.suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES, MEMORY_BYTES))
    raise_oom_score()


def raise_oom_score() -> None:
    """Have Linux kill this process instead of its node when their memory is used up."""
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as score:
        score.write("1000")


def main() -> int:
    node_pid, directory, size = sys.argv[1:]
    # A terminal sends these to the node too, which then ends the recorder after its last report.
    for signum in (signal.SIGINT, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)
    die_with(int(node_pid))  # On other systems than Linux, it exits when its socket closes.
    os.umask(0o077)
    from .process import serve  # noqa: PLC0415 - slow, so the signals come first

    _restrict()
    return serve(directory, int(size))


if __name__ == "__main__":
    os._exit(main())  # A stopping node waits for this, and the file is closed already.
