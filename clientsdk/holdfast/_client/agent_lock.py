"""The locks of an asyncio client with ``held_by="agent"``. Each acquire chooses between the agent and the client."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any

from holdfast._client import lock
from holdfast._client.base_lock import BaseLock
from holdfast._transport.agent.aio import AsyncAgentTransport, TaskHold, TransportWithAgent
from holdfast._util.clock import boottime_ms
from holdfast.core.grant import IDLE, RELEASING
from holdfast.core.lock import Hold
from holdfast.errors import HoldfastError, Unavailable
from holdfast_common.protocol.frames import Mode
from holdfast_common.protocol.limits import WAIT_MS_MAX


class Lock(lock.Lock):
    """A :class:`holdfast.Lock` that the agent holds, unless it is a lock that the agent only forwards."""

    __slots__ = ()

    def run_acquire(self, wait_ms: int | None = None) -> Coroutine[Any, Any, None]:
        """Choose the back end, and return the step that acquires the lock there.

        :meta private:
        """
        hold, transport = self._hold, self._transport
        if hold.state is not IDLE:
            hold.check_expiry()
            self._forget_if_lost()
            if hold.state not in (IDLE, RELEASING):
                return BaseLock.run_acquire(self, wait_ms)  # This raises AlreadyHeld.
        if (
            isinstance(transport, TransportWithAgent)
            and hold.renews
            and hold.session is None
            and (hold.options is None or hold.options.mode < Mode.TREE)
            and transport.agent.admit_acquire()
        ):
            self._move_to(transport.agent)
            if transport.agent.has_routers:
                return self._acquire_or_fall_back(transport.agent, wait_ms)
        elif type(hold) is TaskHold:
            self._move_to(None)
        return BaseLock.run_acquire(self, wait_ms)

    def _move_to(self, agent: AsyncAgentTransport | None) -> None:
        """Provide an idle hold in the agent, or in the client itself."""
        old = self._hold
        if agent is not None and old.core is agent.core and old.state is IDLE:
            return
        if agent is None:
            self._hold = Hold(self._transport.core, old.name, old.ttl_ms, old.wait_ms, old.options, None, True)
        else:
            self._hold = TaskHold(agent.core, old.name, old.ttl_ms, old.wait_ms, old.options, None, True)

    async def _acquire_or_fall_back(self, agent: AsyncAgentTransport, wait_ms: int | None) -> None:
        """Acquire through the agent. If it exits meanwhile, wait for the rest of the time through a router."""
        started_ms = boottime_ms()
        try:
            await BaseLock.run_acquire(self, wait_ms)
            return
        except Unavailable as error:
            options = self._hold.options
            if agent.is_there() or (options is not None and options.steal):  # a second steal could hit another holder
                raise
            is_definite = error.definite
        left_ms = self._hold.wait_ms
        if 0 < left_ms < WAIT_MS_MAX:
            left_ms = max(int(started_ms + left_ms - boottime_ms()), 1)
        self._move_to(None)
        try:
            await BaseLock.run_acquire(self, left_ms)
        except HoldfastError as error:
            if not is_definite:
                error.definite = False
            raise


class Semaphore(Lock, lock.Semaphore):
    """A :class:`holdfast.Semaphore` that the agent holds."""

    __slots__ = ()
