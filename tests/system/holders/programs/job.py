"""The command that ``holdfast lock`` and the shell client run: ``job.py FINISH``. SIGTERM tells it of a loss."""

import os
import signal
import subprocess
import sys
import time


def report(event, at, *details):
    print(event, at, *details, flush=True)


def checkpoint(*arguments):
    command = [os.path.join(os.path.dirname(sys.executable), "holdfast"), "checkpoint", *arguments]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)


saves = "PYTEST_SAVES" in os.environ
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
report("job", time.monotonic(), os.getpid())
report("granted", time.monotonic(), token := os.environ.get("HOLDFAST_LOCK_TOKEN") or os.environ["HOLDFAST_TOKEN"])
if saves:
    loaded = checkpoint(os.environ["HOLDFAST_LOCK_NAME"]).stdout
    checkpoint("--save", token).check_returncode()
    report("saved", time.monotonic(), loaded)
while not os.path.exists(sys.argv[1]):
    now = time.monotonic()
    if signal.sigtimedwait({signal.SIGTERM}, 0.05):
        report("lost", time.monotonic(), "sigterm")
        if saves:
            code = checkpoint("--save", "late").returncode
            report("saved_late", time.monotonic(), "refused" if code == 1 else f"exit-{code}")
        break
    report("relies", now)
time.sleep(0.3)
report("stopped", time.monotonic())
