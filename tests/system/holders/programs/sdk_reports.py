"""The reports that the SDK's programs share."""

from __future__ import annotations

import asyncio
import contextlib
import time

import holdfast
from tests.system.holders.programs.report import report

TIMEOUT_S = 15


def check_held(lock):
    now = time.monotonic()
    if left := lock.held and lock.remaining():
        report("relies", now + left, at=now)
        return True
    report("lost", "held")
    return False


def on_lost(reason):
    report("lost", "on_lost", reason.name.lower())


@contextlib.contextmanager
def reporting_late_save():
    try:
        yield
    except holdfast.LockLost:
        report("saved_late", "refused")
    else:
        report("saved_late", "ok")


@contextlib.contextmanager
def reporting_outcome():
    try:
        yield
    except holdfast.LockLost as error:
        report("ended", "lost", error.reason.name.lower())
    except holdfast.LockTimeout as error:
        report("ended", "timeout" if error.definite else "error: the timeout is not definite")
    except (KeyboardInterrupt, asyncio.CancelledError):
        report("ended", "cancelled")
    except holdfast.HoldfastError as error:
        report("ended", "error", repr(error))
    else:
        report("ended", "ok")
