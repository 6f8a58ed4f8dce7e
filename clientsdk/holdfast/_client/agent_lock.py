"""The grants of an asyncio client with ``held_by="agent"``. Each acquire chooses between the agent and the client."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any

from holdfast._transport.agent.aio import AsyncAgentTransport, TaskHold, TransportWithAgent
from holdfast._util.clock import boottime_ms
from holdfast.errors import HoldfastError, Unavailable
from holdfast_common.protocol.frames import Mode
from holdfast_common.protocol.limits import WAIT_MS_MAX

from .grant import Grant
from .task_owner import TaskOwner


class AgentGrant(Grant[TaskOwner]):
    """An acquire that goes through the agent, unless it is for a lock that the agent only forwards."""

    __slots__ = ()

    def run_acquire(self, wait_ms: int | None = None) -> Coroutine[Any, Any, None]:
        """Choose the back end, and return the step that acquires the lock there."""
        hold, transport = self.hold, self.transport
        if (
            isinstance(transport, TransportWithAgent)
            and hold.renews
            and hold.session is None
            and (hold.options is None or hold.options.mode < Mode.TREE)
            and transport.agent.admit_acquire(hold.name)
        ):
            if hold.core is not transport.agent.core:
                self.hold = TaskHold(
                    transport.agent.core, hold.name, hold.ttl_ms, hold.wait_ms, hold.options, None, True
                )
            if transport.agent.has_routers:
                return self._acquire_or_fall_back(transport.agent, wait_ms)
        elif type(hold) is TaskHold:
            self.move_to(self.transport, None)
        return super().run_acquire(wait_ms)

    async def _acquire_or_fall_back(self, agent: AsyncAgentTransport, wait_ms: int | None) -> None:
        """Acquire through the agent. If it exits meanwhile, wait for the rest of the time through a router."""
        started_ms = boottime_ms()
        try:
            await super().run_acquire(wait_ms)
            return
        except Unavailable as error:
            options = self.hold.options
            if agent.is_there() or (options is not None and options.steal):  # a second steal could hit another holder
                raise
            is_definite = error.definite
        left_ms = self.hold.wait_ms
        if 0 < left_ms < WAIT_MS_MAX:
            left_ms = max(int(started_ms + left_ms - boottime_ms()), 1)
        self.move_to(self.transport, None)
        try:
            await super().run_acquire(left_ms)
        except HoldfastError as error:
            if not is_definite:
                error.definite = False
            raise
