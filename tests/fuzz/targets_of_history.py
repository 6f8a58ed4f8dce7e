"""The fuzz targets for the history: the frames and requests to a recorder, its file, and the cursors of queries."""

from __future__ import annotations

import io
import struct
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path

from msgspec import Raw

from holdfast_common.protocol import history
from holdfast_common.protocol.errors import InvalidArgument
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.history import Point, Record, Report, Span, Write
from holdfast_router.history import events, incidents, usage_days
from holdfast_shard.recorder.channel import FILE, REQUEST_HEADER
from holdfast_shard.recorder.copies import Copy
from holdfast_shard.recorder.file import HistoryFile
from holdfast_shard.recorder.process import respond
from holdfast_shard.recorder.service import Recorder

NOW_MS = 1_800_000_000_000
_SPAN = Span("node 1", NOW_MS - 10_000, 1, 1, NOW_MS - 10_000, NOW_MS, 10_000)
_POINT = encode(Point({"admitted": 1}, {"wait": {1: 1}}, (1, 1, 1, 1), {"a": (1, 1, 1)}))
_WRITE = Write([Report(_SPAN, {1: Raw(_POINT)}, [Record(1, 1, NOW_MS, b"x", "a", "k")])], [], {1: 1})
_CHART = history.FindPoints(1, (1, 1), NOW_MS - 60_000, NOW_MS)
_COPY = Copy(
    7, 0, 3, {10_000: 10_000}, [(7, 1, 10_000, NOW_MS - 10_000, 1, 1, _POINT)],
    [(7, 2, 1, NOW_MS, 1, 1, "a", "k", b"x")], [(7, 3, "node 1", 1, 1, NOW_MS, encode(_SPAN))],
)  # fmt: skip
_CHANGE = struct.Struct("<HB")
CURSORS = incidents._Cursors("secret")


def history_requests() -> list[bytes]:
    requests = (
        _WRITE, _CHART, history.Probe(True), history.Export(7, 0), history.Import(encode(_COPY)),
        history.Prune([(1, 1)], NOW_MS), history.Erase({7: 2}), history.FindRates(1, [(1, 1)]),
        history.FindRecords(1, [1, 2], (1, 1), 0, NOW_MS + 1, 10, "a", "k", (NOW_MS + 1, 0, 0)),
        history.FindOwners(1, [1], (0, 0), 10), history.ExportRecords(1), history.ImportRecords(encode(_COPY.records)),
    )  # fmt: skip
    return list(map(encode, requests))


def history_request(data: bytes) -> None:
    """Check that a recorder responds to any request, and that none makes it take its file for damaged."""
    warnings: list[str] = []
    with tempfile.TemporaryDirectory() as directory:
        recorder = Recorder(HistoryFile(Path(directory), 1 << 20, warnings.append))
        for request in (encode(_WRITE), data, encode(_CHART)):
            history.decode_reply(recorder.handle(request, NOW_MS, 3))
        recorder.close()
    assert not [text for text in warnings if "history.sqlite" in text]


def history_frame(body: bytes) -> bytes:
    return REQUEST_HEADER.pack(len(body), 0.0, NOW_MS, 3) + body


def history_frames(data: bytes) -> None:
    """Check that a recorder responds to any stream of frames, and that none makes it take its file for damaged."""
    warnings: list[str] = []
    with tempfile.TemporaryDirectory() as directory:
        recorder = Recorder(HistoryFile(Path(directory), 1 << 20, warnings.append))
        respond(recorder, io.BytesIO(data), history.decode_reply)
    assert not [text for text in warnings if "history.sqlite" in text]


@cache
def _sample_file() -> tuple[bytes, list[int]]:
    """Return a file with a row in each table, and the offsets of its bytes that are not 0."""
    with tempfile.TemporaryDirectory() as directory:
        recorder = Recorder(HistoryFile(Path(directory), 1 << 20, lambda _: None))
        recorder.handle(encode(history.Import(encode(_COPY))), NOW_MS, 3)
        recorder.close()
        content = (Path(directory) / FILE).read_bytes()
    return content, [offset for offset, byte in enumerate(content) if byte]


def history_file(data: bytes) -> None:
    """Use the bytes as changes to a valid file, and check that a recorder responds until it notices the damage."""
    sample, offsets = _sample_file()
    content = bytearray(sample)
    for position, byte in _CHANGE.iter_unpack(data[: len(data) - len(data) % _CHANGE.size]):
        content[offsets[position % len(offsets)]] = byte
    warnings: list[str] = []
    with tempfile.TemporaryDirectory() as directory:
        (Path(directory) / FILE).write_bytes(content)
        recorder = Recorder(HistoryFile(Path(directory), 1 << 20, warnings.append))
        for request in history_requests():
            history.decode_reply(recorder.handle(request, NOW_MS, 3))
            if warnings:
                break
        recorder.close()


def history_cursor(data: bytes) -> None:
    for parse in (CURSORS.decode, events._parse_cursor, usage_days._parse_cursor):
        with suppress(InvalidArgument):
            parse(data.decode("latin-1"))
