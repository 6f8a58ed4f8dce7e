"""The names that earlier releases exported from this module. New code imports them from their own modules."""

from collections.abc import Callable

from holdfast.protocol.frames import Options

from .handlers.acquire import LOOKED_AT_MAX, TREE, TREE_SHARED, TRY_WAIT_MS, Acquire
from .handlers.dispatch import NAMED
from .handlers.dispatch import Dispatcher as Operations
from .handlers.responses import (
    ASK_AGAIN,
    BUSY,
    CANCELLED,
    CHANGED,
    DONE,
    NOT_HELD,
    OK,
    PLAIN_OPTIONS,
    QUEUED,
    invalid,
    lease_ended,
    refused,
    wrong_name,
    wrong_texts,
    wrong_ttl,
)
from .table.rows import Answer, Client

Handler = Callable[[Client, int, int, str, int, int, int, int, Options], Answer]

__all__ = [
    "ASK_AGAIN", "BUSY", "CANCELLED", "CHANGED", "DONE", "LOOKED_AT_MAX", "NAMED", "NOT_HELD", "OK", "PLAIN_OPTIONS",
    "QUEUED", "TREE", "TREE_SHARED", "TRY_WAIT_MS", "Acquire", "Handler", "Operations", "invalid", "lease_ended",
    "refused", "wrong_name", "wrong_texts", "wrong_ttl",
]  # fmt: skip
