"""Leader election. The leader holds the lock, its value is the lock's metadata, and the candidates are the queue."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Final, Protocol

import msgspec

from holdfast._util.arguments import metadata_of
from holdfast.errors import LockLost, LockTimeout, Unavailable
from holdfast_common.protocol.frames import Kind, Options, Status, WaiterView

from .base import Acquirer, StepTransport, WaitLimit
from .parallel import request_each

CAMPAIGN_PAUSE_S: Final = 0.5
"""The longest pause before a campaign is retried after an outage."""
DEPOSED_MESSAGE: Final = "the service no longer lists this client as the leader"


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader of an election.

    Attributes:
        value: The value that the leader passed to ``campaign`` or ``proclaim``.
        token: The fencing token of the leader's term. Every later leader has a higher one.
    """

    value: bytes
    token: int


class _Holder(Protocol):
    @property
    def metadata(self) -> bytes: ...
    @property
    def token(self) -> int: ...


def leader_in(holders: Sequence[_Holder]) -> Leader | None:
    return Leader(holders[0].metadata, holders[0].token) if holders else None


class Succession:
    """Selects the states of an election's lock that an observer must see."""

    def __init__(self) -> None:
        self._has_started = False
        self.leader: Leader | None = None

    def update(self, holders: Sequence[_Holder]) -> bool:
        """Update :attr:`leader`. Return True for the first state, and if the leader or its value has changed."""
        leader = leader_in(holders)
        has_changed = leader != self.leader or not self._has_started
        self._has_started, self.leader = True, leader
        return has_changed


async def campaign(acquirer: Acquirer, limit: WaitLimit) -> None:
    """Acquire the election's lock, retrying through outages until ``limit`` is over."""
    transport = acquirer.transport
    while True:
        try:
            await transport.ready(limit.left_ms / 1000 or inf)
            await acquirer.acquire_by_name(limit)
            return
        except LockTimeout as error:
            if limit.seconds is not None:
                raise error.after(limit.seconds) from None
        except (Unavailable, LockLost) as error:
            if limit.is_over:
                raise
            transport.core.check_open()
            transport.log(logging.WARNING, "retrying the campaign for %r after an error: %s", acquirer.name, error)
            await transport.pause(min(CAMPAIGN_PAUSE_S * transport.core.rng.random(), limit.left_ms / 1000))


async def proclaim(transport: StepTransport, name: str, token: int, value: bytes | str, request: bytes = b"") -> bool:
    """Change the leader's value. Return False if ``token`` is no longer the leader's."""
    options = Options(metadata=metadata_of(value), request=request)
    [(status, _, _)] = await request_each(transport, Kind.PROCLAIM, [name], token=token, options=options)
    return status == Status.OK


async def candidates(transport: StepTransport, name: str) -> list[bytes]:
    """Return the values of the waiting candidates, in the order in which they will lead."""
    [(_, _, views)] = await request_each(transport, Kind.WAITERS, [name])
    return [view.metadata for view in msgspec.convert(views, list[WaiterView])]
