"""Decides whether a lock has changed."""

from __future__ import annotations

from holdfast_common.protocol.frames import LockView, encode
from holdfast_common.protocol.redis_keys import FOREVER


def stable_state(view: LockView) -> bytes:
    """Encode the fields that decide whether a lock has changed. Watches and HTTP's ETags compare hashes of the result.

    Ages and remaining times are left out, because they change constantly. A holder's token stands for the fields that
    are set with its grant, such as the mode and the caller. Only settling sets them again, which clears ``delegated``.
    """
    state: list[object] = [view.capacity, view.waiters, view.closed_ms > 0, view.held]
    for row in view.holders:
        state += [row.token, row.session, row.metadata, row.leaving, row.count, row.delegated, row.deadline == FOREVER]
    for mark in view.marks:
        state += [mark.kind, mark.value, mark.remaining_ms > 0]
    if view.checkpoint is not None:
        state.append(view.checkpoint)
    return encode(state)
