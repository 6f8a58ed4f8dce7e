"""The command that ``holdfast lock`` and the shell client run: ``job.py FINISH``. SIGTERM tells it of a loss."""

import os
import signal
import sys
import time


def report(event, at, *details):
    print(event, at, *details, flush=True)


signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
report("job", time.monotonic(), os.getpid())
report("granted", time.monotonic(), os.environ.get("HOLDFAST_LOCK_TOKEN") or os.environ["HOLDFAST_TOKEN"])
while not os.path.exists(sys.argv[1]):
    now = time.monotonic()
    if signal.sigtimedwait({signal.SIGTERM}, 0.05):
        report("lost", time.monotonic(), "sigterm")
        break
    report("relies", now)
time.sleep(0.3)
report("stopped", time.monotonic())
