"""Facts about processes that a test did not start itself."""

import psutil


def is_running(pid: int) -> bool:
    """Return whether the process exists and has not exited. An orphan stays a zombie if nobody collects it."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
