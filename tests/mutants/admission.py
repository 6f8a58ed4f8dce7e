"""Bugs in the routers' quota enforcement and in the SDK's handling of it."""

from __future__ import annotations

from holdfast.core.base_channel import Channel
from holdfast.core.batch import Batch
from holdfast.core.write_channel import WriteChannel
from holdfast.protocol.messages import Refusal

from .mutant import Mutant, Promise, Selection, patch

_THROTTLED = Selection(("tests/sdk/core/test_throttled.py",))


# The SDK.


def _is_sure_of_every_copy(self: Channel, batch: Batch, refusal: Refusal) -> None:
    batch.may_be_applied = False
    _THROTTLE(self, batch, refusal)


def _watermark_of_the_whole_ones(self: WriteChannel) -> int:
    watermark = next(iter(self._unanswered), self.next_seq)
    return min(watermark, *self._pinned_seqs) if self._pinned_seqs else watermark


_THROTTLE = Channel._on_throttled


MUTANTS = (
    Mutant(
        "throttled although an earlier copy may live", Promise.REJECTED,
        patch(Channel, "_on_throttled", _is_sure_of_every_copy), (_THROTTLED,),
    ),
    Mutant(
        "the watermark passes what left a throttled section", Promise.ONCE,
        patch(WriteChannel, "watermark", property(_watermark_of_the_whole_ones)), (_THROTTLED,),
    ),
)  # fmt: skip
