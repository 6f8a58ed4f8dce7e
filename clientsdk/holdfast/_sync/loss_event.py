"""The ``lost`` event of a lock for threads."""

from __future__ import annotations

import threading

from holdfast._sync.owner import ThreadGrant
from holdfast._util.fork import process_mutex
from holdfast._util.interruptible import InterruptibleEvent


class LossEvent(InterruptibleEvent):
    """The event of a lock for threads. It serves one grant after another, and the program may set or clear it too."""

    def __init__(self) -> None:
        super().__init__()
        self._mutexes: dict[int, threading.RLock] = {}
        """The mutex, by process. It keeps an earlier loss from setting the event after the next grant clears it."""
        self._has_reported = False

    def set_lost(self, grant: ThreadGrant) -> None:
        """Set the event because the grant is lost, unless the event has moved on to the next grant."""
        with process_mutex(self._mutexes):
            if grant.lost_signal is self:
                self._has_reported = True
                self.set()

    def move(self, previous: ThreadGrant, grant: ThreadGrant) -> None:
        """Serve ``grant`` from now on. The event stays set until that has been acquired."""
        with process_mutex(self._mutexes):
            if previous.is_granted and not self._has_reported:  # No timer has reported its loss yet.
                self.set()
            grant.lost_signal, previous.lost_signal, self._has_reported = self, None, False

    def clear_for(self, grant: ThreadGrant) -> None:
        with process_mutex(self._mutexes):
            if self.is_set() and not grant.hold.reason:  # The new grant may already be lost.
                self.clear()
