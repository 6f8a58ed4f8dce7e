"""Spaces out long scripts, so that one tenant cannot keep a router's event loop from the others."""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakValueDictionary

from holdfast.protocol.errors import Overloaded

from ..operations import Caller
from ..operations.keys import THROTTLED_MS_MAX

SHORT_STEPS_MAX: Final = 500
"""The number of steps, in all runs of a command, above which the connection's next scripts are paced."""
PACED_PER_S: Final = 100


class Pacer:
    """Lets each tenant start at most ``PACED_PER_S`` paced scripts per second.

    The rate limit cannot do this, because a script's first run decides its priority and so comes before its admission.
    """

    def __init__(self) -> None:
        self._queues: WeakValueDictionary[int, asyncio.Lock] = WeakValueDictionary()

    async def wait(self, caller: Caller) -> None:
        """Wait for the tenant's next turn. Raise ``Overloaded`` if it does not come in time."""
        # Timers that were set in advance would all fire together once the event loop is late.
        queue = self._queues.setdefault(caller.tenant, asyncio.Lock())
        try:
            async with asyncio.timeout((THROTTLED_MS_MAX - caller.elapsed_ms()) / 1000), queue:
                await asyncio.sleep(1 / PACED_PER_S)
        except TimeoutError:
            text = f"a tenant may run {PACED_PER_S} scripts of more than {SHORT_STEPS_MAX} steps per second"
            raise Overloaded(text) from None
