"""Checks that the test vectors, numbers and fields in docs/internals/protocol.md match the code."""

from __future__ import annotations

import enum
import re
from pathlib import Path

import msgspec
import pytest

from holdfast_common.protocol import frames
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import (
    Answers,
    Event,
    EventKind,
    Kind,
    Mode,
    OperationBatch,
    Options,
    Stamped,
    Status,
    encode,
)
from holdfast_common.protocol.messages import GroupRequestBody, Hello, Msg, Request
from holdfast_common.protocol.names import slot_of
from holdfast_common.protocol.security.lockid import LockID
from holdfast_common.protocol.stream import pack

PAGE = (Path(__file__).parents[3] / "docs" / "internals" / "protocol.md").read_text()
REGISTER = OperationBatch(0, 0, bytes([Kind.REGISTER]), [0], [""], [0], [0], [0], [0], {})
TWO = OperationBatch(
    9, 1, bytes([Kind.ACQUIRE, Kind.RELEASE]), [1, 2], ["orders/7", "orders/6"], [0, 0], [0, 41], [10_000, 0], [0, 0],
    {0: Options(mode=int(Mode.SHARED))},
)  # fmt: skip
SLOTS = b"".join(slot_of(1, name).to_bytes(2, "little") for name in TWO.names)


def test_documented_message_vectors_match_encoder() -> None:
    made = [
        # Only servers send the other fields.
        pack(Msg.HELLO, 0, 0, encode(msgspec.structs.astuple(Hello(1, "client", "hf_x"))[:7])),
        pack(Msg.OPS, 2, 1, encode(Request(5000, msgspec.Raw(encode(REGISTER))))),
        encode(TWO),
        encode(Answers(b"\x00\x00", [42, 0], [10_000, 0], {})),
        encode(GroupRequestBody([250], msgspec.Raw(encode([Stamped(1, SLOTS, TWO)])))),
        encode([Event(1, 9, int(EventKind.GRANTED), 3, 3, "orders/8", 43, 12_000, 1, 0)]),
    ]
    assert [f"`{data.hex()}`" in PAGE for data in made] == [True] * len(made)


def test_documented_lock_id_matches_encoder() -> None:
    assert f"`{LockID(1, 'orders/7', 42).text(bytes(range(32)))}`" in PAGE


def test_documented_slots_match_hash() -> None:
    row = PAGE[PAGE.index("| slots of tenant 1 |") :].splitlines()[0]
    found = re.findall(r"`([^`]+)` (\d+)", row)
    assert found == [(name, str(slot_of(1, name))) for name, _ in found]
    assert len(found) == 4


def section(head: str) -> str:
    return re.split(r"^##", PAGE.partition(f"# {head}\n")[2], maxsplit=1, flags=re.MULTILINE)[0]


@pytest.mark.parametrize(
    ("head", "numbers", "count"),
    [
        ("Kinds of messages", Msg, 14),
        ("Operations", Kind, 31),
        ("Answers", Status, len(Status)),
        ("Refusals", Code, 15),
    ],
)
def test_documented_numbers_match_enums(head: str, numbers: type[enum.IntEnum], count: int) -> None:
    found = re.findall(r"^\| (\d+) \| ([A-Z_]+) \|", section(head), re.MULTILINE)
    assert [(name, int(number)) for number, name in found] == [(name, numbers[name].value) for _, name in found]
    assert len(found) == count


def test_documented_fields_match_structs() -> None:
    rows = re.findall(r"^\| `(\w+)` \|.*\| `\[(.*)\]` \|$", section("Views"), re.MULTILINE)
    assert len(rows) == 13
    for name, fields in rows:
        assert tuple(fields.split(", ")) == getattr(frames, name).__struct_fields__
    options = re.findall(r"`(\w+)`", "".join(re.findall(r"^\| (`.*?) \|", section("Options"), re.MULTILINE)))
    assert tuple(options) == frames.Options.__struct_fields__
