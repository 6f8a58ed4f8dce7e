"""Reports the call of a job that loses its run when summer time begins.

Two calls at the same local time are then an hour closer together, and can fall into one UTC window. Running the second
call, delaying it or shifting the windows would give some fleets a second run, so that call fails instead.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import count
from typing import Final
from weakref import WeakKeyDictionary

from holdfast._steps.base import StepTransport
from holdfast._steps.windows import DAY_MS, Windows, host_utc_offset_ms
from holdfast.errors import Conflict

JITTER_MS: Final = 60_000
"""The time by which two calls of a scheduler may differ from a whole period."""
JOBS_COUNTED_MAX: Final = 1024
WEEKDAYS: Final = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")

_skips: WeakKeyDictionary[StepTransport, Callable[[str, int], Iterator[int]]] = WeakKeyDictionary()
"""Each client's counters of skipped calls by job and window, for the windows in which the clocks go forward."""


def check_skipped_call(transport: StepTransport, name: str, windows: Windows, last_ms: int) -> None:
    """Raise ``Conflict`` if a whole period of this host's local time has passed since the run with mark ``last_ms``."""
    now_ms = int(transport.wall_ms())
    if windows.zone is not None or not windows.host_clocks_go_forward(now_ms):
        return
    skips = _skips.setdefault(transport, lru_cache(JOBS_COUNTED_MAX)(lambda _name, _window_ms: count()))
    if next(skips(name, windows.start_for_call(now_ms))):
        return  # The client calls more than once per window, so its next call makes up for this one.
    # cron makes a call whose time the clocks skip just after the change, so take the offset from before that.
    shift_ms = host_utc_offset_ms(now_ms) - host_utc_offset_ms(last_ms - JITTER_MS)
    if shift_ms > 0 and now_ms + shift_ms - last_ms >= windows.every_ms - JITTER_MS:
        raise Conflict(
            f"job {name!r} loses this run: the clocks went forward, so this call falls into the same UTC window as the "
            f"last run. {_advice(windows.every_ms, now_ms)}. If the job does not follow local time, pass the time zone "
            "UTC"
        )


def _advice(every_ms: int, now_ms: int) -> str:
    zone = _host_zone_name()
    if every_ms not in (DAY_MS, 7 * DAY_MS):
        return f'Add timezone="{zone}", or --timezone {zone} to the command'
    local = time.localtime(now_ms // 1000 + 1)  # The timer may be a little early.
    schedule = f"{local.tm_min} {local.tm_hour} * * {'*' if every_ms == DAY_MS else WEEKDAYS[local.tm_wday]}"
    return (
        f'Replace every with schedule="{schedule}", timezone="{zone}", '
        f"or --once-per with --schedule '{schedule}' --timezone {zone}"
    )


def _host_zone_name() -> str:
    """Return the name of this host's time zone, or a placeholder."""
    setting = os.environ.get("TZ", "").removeprefix(":") or "/etc/localtime"
    name = (os.path.realpath(setting) if os.path.isabs(setting) else setting).rpartition("zoneinfo/")[2]
    return "AREA/CITY" if os.path.isabs(name) or "," in name else name
