"""Reports the call of a job that loses its run when summer time begins.

Two calls at the same local time are then an hour closer together, and can fall into one UTC window. Running the second
call, delaying it or shifting the windows would give some fleets a second run, so that call fails instead.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import Final

from holdfast._steps.base import Acquirer
from holdfast._steps.once import CLOCK_ALLOWANCE_MS, JobStart
from holdfast._steps.windows import DAY_MS, Windows, host_utc_offset_ms
from holdfast.errors import Conflict, HoldfastError

JITTER_MS: Final = 60_000
"""The time by which two calls of a scheduler may differ from a whole period."""
POLL_AHEAD_MS: Final = CLOCK_ALLOWANCE_MS + 60_000
"""How far ahead a skipped call puts the mark. Up to the floor of a restore, it would erase the record of the run."""
POLLS_RECORDED_MAX: Final = 48
"""The most skipped calls per window that move a job's mark."""
WEEKDAYS: Final = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")


async def check_skipped_call(acquirer: Acquirer, windows: Windows, job: JobStart) -> None:
    """Raise ``Conflict`` if a whole period of this host's local time has passed since the job's last recorded call."""
    name, now_ms, last_ms = acquirer.name, int(acquirer.transport.wall_ms()), job.last_ms
    if windows.zone is not None or not windows.host_clocks_go_forward(now_ms):
        return
    # cron makes a call whose time the clocks skip just after the change, so take the offset from before that.
    shift_ms = host_utc_offset_ms(now_ms) - host_utc_offset_ms(last_ms - JITTER_MS)
    if shift_ms > 0 and now_ms + shift_ms - last_ms >= windows.every_ms - JITTER_MS - POLL_AHEAD_MS:
        raise Conflict(
            f"job {name!r} loses this run: the clocks went forward, so this call falls into the same UTC window as the "
            f"last run. {_advice(windows.every_ms, now_ms)}. If the job does not follow local time, pass the time zone "
            "UTC"
        )
    # A job that is called several times per window loses no run, so record such calls in its mark. A call soon after
    # the last, or almost a period later, is more likely the same daily call of a slower host or of another time zone.
    is_poll = windows.every_ms // POLLS_RECORDED_MAX < now_ms - last_ms < windows.every_ms * 3 // 4
    if is_poll and windows.start_for_call(now_ms + POLL_AHEAD_MS) <= last_ms:  # The mark must stay in its window.
        with suppress(HoldfastError):
            await job.mark(acquirer, windows.mark_for_call(now_ms + POLL_AHEAD_MS))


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
