"""Stores the most common responses of a restricted tenant in three bits each (``docs/internals/quotas.md``, Memory).

A rejection must be remembered like any other response, so that no late copy of its operation takes effect. In a dict,
the rejections alone would keep the tenant growing.
"""

from __future__ import annotations

from typing import Final

from holdfast_shard.machine.table.rows import Answer, Client

from .responses import DONE, NO_MEMORY, NOT_CACHED, NOT_HELD, RETRY

BITS_PER_ANSWER: Final = 3
_ANSWERS: Final = (None, *NO_MEMORY, DONE, NOT_HELD, RETRY, NOT_CACHED)
"""The response that each code stands for. Snapshots contain the codes."""


def pack_answer(client: Client, seq: int, answer: Answer) -> bool:
    """Store a new response as its code. Return False if it has none."""
    if answer not in _ANSWERS:
        return False
    client.packed_answers |= _ANSWERS.index(answer) << BITS_PER_ANSWER * (seq - client.watermark)
    return True


def packed_answer(client: Client, seq: int) -> Answer | None:
    """Return the packed response to an operation at or above the watermark, if it has one."""
    return _ANSWERS[client.packed_answers >> BITS_PER_ANSWER * (seq - client.watermark) & (1 << BITS_PER_ANSWER) - 1]
