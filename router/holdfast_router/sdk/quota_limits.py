"""Puts a tenant's own limits into the messages to and from a group, which knows only its share of each quota."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from holdfast_common.protocol.frames import (
    MEMORY,
    Event,
    EventKind,
    Kind,
    OperationBatch,
    Reason,
    Status,
    decode_answers,
    encode,
)
from holdfast_common.protocol.tenants import Quotas

_QUOTA_BY_STATUS: Final[dict[int, str]] = {
    Status.QUOTA_HELD: "held",
    Status.QUOTA_WAITERS: "waiters",
    Status.QUOTA_SESSIONS: "sessions",
}
find_quota_status: Final = re.compile(b"[%s]" % re.escape(bytes(_QUOTA_BY_STATUS))).search
"""Searches encoded responses for a byte that may be the status of an exhausted quota."""
STATUSES_OFFSET_MIN: Final = 3
STATUSES_OFFSET_MAX: Final = 4
"""The smallest and the largest offset of the statuses in encoded responses."""
UNCOUNTED_PARTS_PER_SESSION: Final = 2
"""The uncounted parts that a group keeps for each session of a tenant's quota. The second one leaves room for sessions
that are being rejected or ended."""
_OPEN: Final = int(Kind.OPEN)
_ENDED: Final = int(EventKind.ENDED)
_REFUSED: Final = int(Reason.REFUSED)


def limit_uncounted_parts(batch: OperationBatch, sessions_max: int) -> bool:
    """Put the tenant's limit into each OPEN of a part that does not count, and return whether there was any."""
    if _OPEN not in batch.kinds:
        return False
    indexes = [index for index, kind in enumerate(batch.kinds) if kind == _OPEN and batch.tokens[index]]
    for index in indexes:
        batch.tokens[index] = UNCOUNTED_PARTS_PER_SESSION * sessions_max
    return bool(indexes)


def with_tenant_limits(body: bytes, quotas: Quotas) -> bytes:
    """Return encoded responses in which each rejection by a quota has the tenant's limit as its detail."""
    answers = decode_answers(body)
    limits = {
        index: getattr(quotas, _QUOTA_BY_STATUS[status])
        for index, status in enumerate(answers.statuses)
        if status in _QUOTA_BY_STATUS and answers.details.get(index) != MEMORY
    }
    answers.details.update(limits)
    return encode(answers) if limits else body


def add_held_limits(events: list[Event], quotas: Mapping[int, Quotas]) -> None:
    """Put the tenant's ``held`` quota into the text of each event that rejects a waiter because of that quota."""
    for event in events:
        if event.reason == _REFUSED and event.kind == _ENDED and event.tenant in quotas:
            event.text = str(quotas[event.tenant].held)
