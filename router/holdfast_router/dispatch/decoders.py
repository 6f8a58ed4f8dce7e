"""Decoders that read only the first columns of a batch or of its results.

They are in a separate module because compiled modules cannot define msgspec structs (ADR 7).

Each struct repeats the first fields of one in ``protocol.frames``, and must keep their positions.
"""

from __future__ import annotations

import msgspec

from holdfast_common.protocol.frames import Options, decoder


class BatchKinds(msgspec.Struct, array_like=True, gc=False):
    client: int
    watermark: int
    kinds: bytes


class BatchLeases(BatchKinds, array_like=True, gc=False):
    seqs: msgspec.Raw
    names: msgspec.Raw
    leases: list[int]


class BatchOptions(BatchLeases, array_like=True, gc=False):
    tokens: msgspec.Raw
    ttls: msgspec.Raw
    waits: msgspec.Raw
    options: dict[int, Options]


class AnswerStatuses(msgspec.Struct, array_like=True, gc=False):
    statuses: bytes


class AnswerTokens(AnswerStatuses, array_like=True, gc=False):
    tokens: list[int]


decode_kinds = decoder(BatchKinds)
decode_leases = decoder(BatchLeases)
decode_options = decoder(BatchOptions)
decode_statuses = decoder(AnswerStatuses)
decode_tokens = decoder(AnswerTokens)
