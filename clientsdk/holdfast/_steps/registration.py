"""Keeps a group from forgetting a client that has yet to receive a response.

A window mark does not record which caller has set it, so only the group's stored response tells a caller that the
window is its own. The group deletes that response ten minutes after the client's last lease has ended.
"""

from __future__ import annotations

from math import inf
from typing import Any, Final

from holdfast.core.client import ClientCore
from holdfast.core.lease import GroupClient
from holdfast.errors import HoldfastError
from holdfast_common.protocol.frames import Kind, Options, Status
from holdfast_common.protocol.limits import CLIENT_IDLE_MS, SESSION_ID_BYTES
from holdfast_common.protocol.session_notes import UNCOUNTED

LEASE_MS_MAX: Final = 3_600_000
"""The longest TTL that every built-in plan allows."""


def stay_registered(core: ClientCore, name: str, wait_end_ms: float) -> None:
    """Make the group keep its response to the next write to ``name``, if the caller waits for longer than it would."""
    left_ms = wait_end_ms - core.clock()
    if CLIENT_IDLE_MS < left_ms < inf:
        _EmptySession(core.group_of(name), round(min(left_ms, LEASE_MS_MAX)))


class _EmptySession:
    """A lease that is opened in the same batch as the write, and ended when the response to that batch arrives."""

    def __init__(self, group: GroupClient, ttl_ms: int) -> None:
        self._group = group
        options = Options(session=group.runtime.rng.randbytes(SESSION_ID_BYTES))
        self._batch = group.writes.call(self, int(Kind.OPEN), token=UNCOUNTED, ttl_ms=ttl_ms, options=options)

    def on_response(
        self, kind: int, status: int, token: int, deadline_ms: int, detail: Any, seq: int, sent_ms: float
    ) -> None:
        # Under another client number, ``seq`` would name another lease.
        if status == Status.OK and self._batch.client == self._group.writes.client:
            self._group.end_lease(seq)

    def on_error(self, kind: int, error: HoldfastError) -> None:
        """Ignore the error. Either no lease was opened, or a response will follow."""
