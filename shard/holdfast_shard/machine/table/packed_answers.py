"""Compresses the stored responses of a restricted tenant's clients (``docs/internals/quotas.md``, Memory).

Even a rejection must be remembered, so that no late copy of its operation takes effect. The responses to a burst are
alike, so each needs only a few bytes. A page of them is either in ``Client.answers`` or in ``Client.packed_answers``.
Builds of zlib differ in their output, so neither an entry nor a digest may depend on it.
"""

from __future__ import annotations

import zlib
from typing import Final

from holdfast_common.protocol.frames import decoder, encode

from .rows import Answer, Client

PAGE_SEQS: Final = 128
"""The sequence numbers in a page. It bounds the work that one operation causes."""

_decode_page: Final = decoder(list[Answer | None])


def pack_answers(client: Client) -> None:
    """Compress the client's responses, unless there is only one."""
    if len(client.answers) > 1:
        for page in {seq // PAGE_SEQS for seq in client.answers}:
            seqs = range(page * PAGE_SEQS, (page + 1) * PAGE_SEQS)
            client.packed_answers[page] = zlib.compress(encode(list(map(client.answers.get, seqs))), 1)
        client.answers = {}


def unpack_answers(client: Client, seqs: list[int]) -> None:
    """Move the pages with these sequence numbers back to ``client.answers``."""
    for page in client.packed_answers.keys() & {seq // PAGE_SEQS for seq in seqs}:
        for seq, answer in _read_page(page, client.packed_answers.pop(page)).items():
            client.answers[seq] = answer
            client.note_redirects(seq, answer[3])


def drop_pages(client: Client, watermark: int) -> None:
    """Leave no packed response below the watermark. The page that contains the watermark is unpacked."""
    unpack_answers(client, [watermark])
    client.packed_answers = {page: data for page, data in client.packed_answers.items() if page * PAGE_SEQS > watermark}


def all_answers(client: Client) -> dict[int, Answer]:
    """Return the client's responses, including the packed ones."""
    answers = client.answers.copy()
    for page, data in client.packed_answers.items():
        answers |= _read_page(page, data)
    return answers


def _read_page(page: int, data: bytes) -> dict[int, Answer]:
    return {seq: answer for seq, answer in enumerate(_decode_page(zlib.decompress(data)), page * PAGE_SEQS) if answer}
