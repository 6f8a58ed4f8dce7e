"""Follows whether a node's recorder works, and whether it has the rows of the other recorders."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.history import Failure, Marks, Probe, Progress, count_missing, decode_reply
from holdfast_common.protocol.limits import HISTORY_STALL_S
from holdfast_common.protocol.status import RecorderStatus

from ..control.messages import HistorySteps, RecorderReport
from ..environment import Recorder
from .child import STARTING

PROBE_S: Final = 1.0
BUSY_PROBE_S: Final = 0.2
"""The time between two probes, and that time while the controller may be waiting for the recorder."""
LAG_S: Final = 60.0
"""The time for which a complete recorder may lack newer rows. The courier copies them in every round."""
FEW_CHANGES: Final = 1000
"""The number of changes that a starting recorder may lack without a warning, as long as they arrive."""
LOSS_PERCENT: Final = 95
LOSS_SHOWN_S: Final = 86_400.0
"""A deleted file counts as lost while less than this part of it has been copied back, but at most for this time."""

_PROBE: Final = encode(Probe(with_marks=True, keeps_buffer=True))


class RecorderWatch:
    """Compares the recorder's marks with a *goal*: the changes that all recorders had at one time.

    The recorder is complete once it has reached a goal, and then gets the next. ``has_replica`` returns whether the
    node has a replica of the meta group.
    """

    def __init__(self, recorder: Recorder, has_replica: Callable[[], bool]) -> None:
        self._recorder = recorder
        self._has_replica = has_replica
        self._now = asyncio.get_running_loop().time
        self._timer: asyncio.TimerHandle | None = None
        self._progress: Progress | None = None
        """The result of the last probe, unless that has failed."""
        self._failure = ""
        self._probed_at: float | None = None
        """The start of the probe that has no response yet."""
        self._goal: Marks | None = None
        self._is_complete = False
        self._advanced_at = self._now()
        """The last time at which the recorder started, reached its goal or came closer to it."""
        self._peak: Marks = {}
        """The marks before the file was last deleted, or else the present ones."""
        self._peak_at = self._now()
        self._retired_at: float | None = None
        self.is_meta_group_waiting = False
        """Whether the controller delays a change of the meta group's voters for a copy."""

    @property
    def is_retired(self) -> bool:
        """Whether the recorder must accept no further reports, because the node has no replica or is losing it."""
        return self._retired_at is not None or not self._has_replica()

    def start(self) -> None:
        """Probe the recorder, now and from now on."""
        if self._probed_at is None:
            self._probed_at = self._now()
            self._recorder.send(_PROBE, self._on_reply)
        is_awaited = self._has_replica() and (self._retired_at is not None or not self._is_complete)
        pause_s = BUSY_PROBE_S if is_awaited and not self._failure else PROBE_S
        self._timer = asyncio.get_running_loop().call_later(pause_s, self.start)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _on_reply(self, body: bytes) -> None:
        reply, before, self._probed_at = decode_reply(body), self._progress, None
        if reply.failure is not Failure.NONE:
            self._progress, self._failure = None, "" if reply.text == STARTING else reply.text
            if self._failure or before is not None or not self._has_replica():
                self._start_anew()
            return
        progress = self._progress = msgspec.msgpack.decode(reply.result, type=Progress)
        self._failure, goal = "", self._goal or {}
        if before is None or not self._has_replica() or count_missing(progress.marks, before.marks):
            self._start_anew()
        elif count_missing(progress.marks, goal) < count_missing(before.marks, goal) or (
            progress.early_records > before.early_records
        ):
            self._advanced_at = self._now()
        if _percent(progress.marks, self._peak) >= LOSS_PERCENT or self._now() - self._peak_at > LOSS_SHOWN_S:
            self._peak, self._peak_at = progress.marks, self._now()

    def _start_anew(self) -> None:
        self._goal, self._is_complete, self._advanced_at = None, False, self._now()
        if not self._has_replica():
            self._peak = {}

    def execute(self, steps: HistorySteps, node: int) -> None:
        """Take note of the other recorders' changes, and retire the recorder or end its retirement."""
        self.is_meta_group_waiting = steps.is_meta_group_waiting
        if node in steps.retiring:
            self._retired_at = self._now() if self._retired_at is None else self._retired_at
        else:
            self._retired_at = None
        if self._progress is None or steps.marks is None or not self._has_replica():
            return
        # A recorder that was away when the goal was set may have returned with most of the history.
        if self._goal is None or count_missing(self._goal, steps.marks) > max(sum(self._goal.values()), FEW_CHANGES):
            self._goal, self._is_complete, self._advanced_at = steps.marks, False, self._now()
        elif self._is_stalled:  # Rows that no recorder has any longer cannot arrive.
            self._goal = {writer: min(mark, steps.marks.get(writer, 0)) for writer, mark in self._goal.items()}
        if not count_missing(self._progress.marks, self._goal):
            self._goal, self._is_complete, self._advanced_at = steps.marks, True, self._now()
        elif self._now() - self._advanced_at > LAG_S:
            self._is_complete = False

    def report(self) -> RecorderReport:
        """Describe the recorder to the controller."""
        progress, retired_at = None if self._why_stopped() else self._progress, self._retired_at
        return RecorderReport(
            self.status(),
            marks=None if progress is None else progress.marks,
            is_complete=progress is not None and self._is_complete,
            is_advancing=not (self._why_stopped() or self._is_complete or self._is_stalled),
            is_retired=progress is not None and progress.is_retired,
            retiring_s=None if retired_at is None else self._now() - retired_at,
        )

    def status(self) -> RecorderStatus | None:
        """Describe the recorder to the operator, unless the node need not have a copy of the history."""
        if self.is_retired:
            return None
        if why := self._why_stopped():
            return RecorderStatus("stopped", why=why)
        if self._progress is None or self._goal is None:
            return RecorderStatus("starting")
        marks = self._progress.marks
        if not self._is_complete:
            percent = min(_percent(marks, self._goal), 99)
            if self._is_stalled:
                return RecorderStatus("incomplete", percent, "the rest is not being copied, which needs a router")
            return RecorderStatus("copying" if count_missing(marks, self._goal) > FEW_CHANGES else "starting", percent)
        if (percent := _percent(marks, self._peak)) < LOSS_PERCENT:
            return RecorderStatus("incomplete", percent, "its file was deleted, and no other recorder has the rest")
        return RecorderStatus("complete", 100)

    @property
    def _is_stalled(self) -> bool:
        return self._now() - self._advanced_at > HISTORY_STALL_S

    def _why_stopped(self) -> str:
        if self._probed_at is None:
            is_silent = self._progress is None and self._is_stalled
        else:
            is_silent = self._now() - self._probed_at > HISTORY_STALL_S
        return self._failure or ("it does not respond" if is_silent else "")


def _percent(marks: Marks, wanted: Marks) -> int:
    total = sum(wanted.values())
    return 100 * (total - count_missing(marks, wanted)) // total if total else 100
