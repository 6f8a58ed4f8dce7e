"""The stage for a process that gevent has patched. Greenlets switch only when they wait, so none is held up."""

from __future__ import annotations

import threading
import weakref

import gevent

from .checks import Interrupt
from .real import RealBlocking
from .stage import Handler
from .threads import ThreadProgram, spawn


class RealGreenlets(RealBlocking):
    def _run_program(self, program: ThreadProgram) -> None:
        self._greenlets, self._is_abandoned = weakref.WeakValueDictionary(), False
        first = spawn("caller 0", program.run)
        while first.is_alive() and not self._is_abandoned:
            first.join(1)

    def may_hold_up(self) -> bool:
        return False

    def may_signal(self) -> bool:
        self._greenlets[threading.get_ident()] = gevent.getcurrent()
        return True

    def signal_waiter(self, handler: Handler, ident: int) -> None:
        """Throw the handler's exception into the greenlet, as ``gevent.Timeout`` and ``kill`` do."""
        target = self._greenlets[ident]
        try:
            handler(target.gr_frame, ident)
        except Interrupt:
            gevent.get_hub().loop.run_callback(gevent.getcurrent().switch)
            target.throw(Interrupt)

    def abandon(self) -> None:
        self._is_abandoned = True
