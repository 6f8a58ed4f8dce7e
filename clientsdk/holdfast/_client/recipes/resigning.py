"""Delays a leader's resignation while threads of its process may still be working.

A leader that leaves its block normally has waited for its threads. SIGTERM, Ctrl-C and ``sys.exit`` interrupt that
wait. In those cases the lock stays held and renewed until no thread can work. If the client is closed or the process
exits before that, the client's locks are released once the process has ended.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import threading
from dataclasses import dataclass, field
from math import inf
from typing import Final

from holdfast._transport.after_exit import release_after_exit
from holdfast._transport.base import Transport, all_transports
from holdfast._transport.exit_handlers import skip_exit_handlers_if
from holdfast._util.clock import boottime_ms
from holdfast._util.greenlets import main_greenlet_errors
from holdfast._util.liveness import has_shutdown_begun
from holdfast._util.tables import members_of
from holdfast._util.working_threads import queued_jobs, working_threads
from holdfast.core.base_hold import HELD
from holdfast.core.lock import Hold
from holdfast_common.protocol.frames import Reason

POLL_S: Final = 0.05


@dataclass
class _LeaderState:
    """The state of all elections that this process leads."""

    pid: int = field(default_factory=os.getpid)
    holds: dict[Hold, int | None] = field(default_factory=dict)
    """The leaders' holds (lock-free), each with the id of the thread that has left the leader's block, or None."""
    prune_at: int = 0
    """The number of holds at which those that have ended are removed."""
    got_sigterm: bool = False
    unrenewed_until_ms: float = inf
    """The earliest end of a lease that a closing client has left to expire after SIGTERM."""


_state = _LeaderState()


def _leader_state() -> _LeaderState:
    global _state  # noqa: PLW0603 - a forked child leads nothing and has not received its parent's signal
    if _state.pid != os.getpid():
        _state = _LeaderState()
    return _state


def note_leader(hold: Hold) -> None:
    state = _leader_state()
    if len(state.holds) >= state.prune_at:
        for earlier in list(state.holds):
            if earlier.state is not HELD:
                state.holds.pop(earlier, None)
        state.prune_at = 2 * len(state.holds)
    state.holds[hold] = None


def note_sigterm() -> None:
    _leader_state().got_sigterm = True


def must_delay_resignation(hold: Hold, leaving_thread: int | None = None) -> bool:
    """Return whether ``hold`` is the lock of an interrupted leader whose threads can still work."""
    is_leader = hold.state is HELD and hold in _leader_state().holds
    return is_leader and _is_interrupted() and bool(working_threads([leaving_thread]))


class LateResignation:
    """Takes over a leader's lock, and releases it once no thread can still be working.

    A program may catch Ctrl-C and continue with threads that never end. In that case the lock is released after one
    TTL.
    """

    def __init__(self, leadership: object, hold: Hold, leaving_thread: int | None) -> None:
        self._leadership = leadership
        """A reference that keeps the client from being garbage collected after the program has left the block."""
        self._hold = hold
        self._leaving_thread = _leader_state().holds[hold] = leaving_thread
        self._until_ms = hold.core.clock() + hold.ttl_ms
        hold.set_listener(self)
        hold.core.after(POLL_S * 1000, self._poll)

    def hold_lost(self, reason: Reason, text: str) -> None:
        """Leave a lost lock to expire, which gives the threads as much time as possible."""

    def _poll(self) -> None:
        hold, core = self._hold, self._hold.core
        if hold.state is not HELD or core.closing:
            return
        if _is_interrupted() or _is_shutting_down():
            self._until_ms = core.clock() + hold.ttl_ms
        if core.clock() < self._until_ms and working_threads([self._leaving_thread]):
            core.after(POLL_S * 1000, self._poll)
        else:
            hold.cancel_or_release()


async def wait_for_threads(transport: Transport, seconds: float) -> None:
    """Delay the closing of a client while the threads of its interrupted leaders are working.

    The wait ends after ``seconds``, or at once if only daemon threads are left. If a thread may still be working at
    that point, the client is disconnected, and its locks are released only when the process has ended.

    If there was no SIGTERM, nothing ends the process before the lease expires. The wait then also continues while
    thread pools work through their queues.
    """
    if not (_leader_holds(transport) and (_is_interrupted() or any(_leader_holds(transport).values()))):
        return
    until_ms, jobs = transport.core.clock() + seconds * 1000, queued_jobs()
    try:
        while transport.core.clock() < until_ms and _leader_threads(transport).intersection(_non_daemon_threads()):
            await transport.pause(POLL_S)
            earlier_jobs, jobs = jobs, queued_jobs()
            if jobs < earlier_jobs and not _leader_state().got_sigterm:
                until_ms = transport.core.clock() + seconds * 1000
    finally:
        if _leader_threads(transport):
            state = _leader_state()
            state.unrenewed_until_ms = min(state.unrenewed_until_ms, boottime_ms() + _lease_left_ms(transport))
            if not state.got_sigterm and _leader_threads(transport).intersection(_non_daemon_threads()):
                transport.log(
                    logging.WARNING,
                    "a leader's client was closed while threads still run. They may overlap with the next leader once "
                    "the lease has expired: stop them before you close the client",
                )
            transport.core.stop("the client was closed while a leader's threads were still running")
            transport.releases_on_close = False
            release_after_exit(transport, only_renewed=False)


def ms_until_succession() -> float:
    """Return the time until another process could become the leader while this one still acts as the leader.

    Any thread may call this.
    """
    state = _leader_state()
    unrenewed_ms = state.unrenewed_until_ms - boottime_ms()
    return min(_lease_left_ms(), unrenewed_ms if unrenewed_ms < inf and working_threads() else inf)


@skip_exit_handlers_if
def _postpone_releases() -> bool:
    """Release after the exit if daemon threads could still work during the exit handlers. Return True if so."""
    if not ((_leader_state().got_sigterm or _leader_holds()) and working_threads()):
        return False
    for transport in members_of(all_transports):
        if transport.releases_at_exit:
            release_after_exit(transport, only_renewed=True)
    return True


def _leader_holds(transport: Transport | None = None) -> dict[Hold, int | None]:
    """Return the held election locks, each with the id of the thread that has left its block, or None."""
    holds = _leader_state().holds.copy()
    return {
        hold: holds[hold] for hold in holds if hold.state is HELD and (transport is None or hold.core is transport.core)
    }


def _leader_threads(transport: Transport) -> set[int]:
    holds = _leader_holds(transport)
    return working_threads(holds.values()) if holds else set()


def _lease_left_ms(transport: Transport | None = None) -> float:
    return min((hold.until_ms - hold.core.clock() for hold in _leader_holds(transport)), default=inf)


def _non_daemon_threads() -> set[int | None]:
    return {thread.ident for thread in threading.enumerate() if not thread.daemon}


def _is_interrupted() -> bool:
    """Return whether the main thread is unwinding after SIGTERM, Ctrl-C or ``sys.exit``. Any thread may call this."""
    if _leader_state().got_sigterm:
        return True
    # ``asyncio.run`` turns Ctrl-C into the cancellation of the main task. Only its handler knows the difference.
    runner = getattr(getattr(signal.getsignal(signal.SIGINT), "func", None), "__self__", None)
    if isinstance(runner, asyncio.Runner) and getattr(runner, "_interrupt_count", 0) > 0:
        return True
    handled: object = sys._current_exceptions().get(threading.main_thread().ident or 0)
    error = handled[1] if isinstance(handled, tuple) else handled  # Python 3.11 returns a tuple
    return any(map(_stems_from_exit, [error, *main_greenlet_errors()]))


def _stems_from_exit(error: object) -> bool:
    seen = set()
    while isinstance(error, BaseException) and id(error) not in seen:
        if isinstance(error, SystemExit | KeyboardInterrupt):
            return True
        seen.add(id(error))
        error = error.__context__
    return False


def _is_shutting_down() -> bool:
    """Return whether the main thread has ended, and the interpreter waits for the other threads."""
    return has_shutdown_begun() or not threading.main_thread().is_alive()
