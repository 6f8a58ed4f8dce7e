"""The kinds of lock objects, and helpers that let a second caller act at a chosen place in the SDK."""

from __future__ import annotations

import contextlib
import sys
from concurrent.futures import ThreadPoolExecutor

LOCKS = {
    "exclusive": lambda client, wait=0: client.lock("a", wait=wait),
    "semaphore": lambda client, wait=0: client.semaphore("a", 1, wait=wait),
    "reentrant": lambda client, wait=0: client.lock("a", wait=wait, reentrant=True),
    "session": lambda client, wait=0: client.session().lock("a", wait=wait),
}
RECIPES = {
    "lock_all": lambda client, wait=0: client.lock_all(["a", "b"], wait=wait),
    "claim_any": lambda client, wait=0: client.claim_any(["a"], wait=wait),
    "once": lambda client, wait=0: client.once("a", every=86400, timezone="UTC", retry=True, wait=wait),
    "campaign": lambda client, wait=0: client.election("a").campaign(wait=wait, handle_sigterm=False),
}
KINDS = LOCKS | RECIPES


def in_thread(work, *arguments):
    """Run ``work`` in a new thread, and return its result."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(work, *arguments).result()


class Interleaving(contextlib.AbstractContextManager):
    """Calls ``action`` at one place that the calling thread passes in ``modules``, or at all if ``place`` is None.

    The places are the trace events of the kind ``event``. They stand for the moments at which threads can switch.
    """

    def __init__(self, action, place=None, *, modules="holdfast._client.ownership", event="opcode"):
        self._action, self._place, self._modules, self._event = action, place, modules, event
        self._count = 0
        self.has_acted = False

    def __enter__(self):
        self._earlier_trace = sys.gettrace()
        sys._getframe().f_trace_opcodes = True  # Python 3.12 reports opcodes only if this precedes settrace.
        sys.settrace(self._trace)
        return self

    def __exit__(self, *error):
        sys.settrace(self._earlier_trace)

    def _trace(self, frame, event, _):
        if not frame.f_globals.get("__name__", "").startswith(self._modules):
            return None
        frame.f_trace, frame.f_trace_opcodes = self._trace, self._event == "opcode"
        if event == self._event:
            if self._place in (None, self._count):
                self.has_acted = True
                self._action()
            self._count += 1
        return self._trace
