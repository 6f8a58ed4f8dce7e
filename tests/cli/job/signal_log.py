"""A command with one worker. Both log each signal and its sender in the current folder, until ``NAME.exit`` exists."""

import os
import signal
from pathlib import Path

SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1)

if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    name = "command" if os.fork() else "worker"
    with open(name, "w", buffering=1) as log:
        while not Path(f"{name}.exit").exists():
            if info := signal.sigtimedwait(SIGNALS, 0.05):
                print(info.si_signo, info.si_pid, file=log)
