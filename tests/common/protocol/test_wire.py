"""Tests names, LockIDs, errors and frames with boundary values, round trips and arbitrary input."""

from __future__ import annotations

import unicodedata

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from holdfast_common.protocol import messages
from holdfast_common.protocol.errors import (
    Code,
    HoldfastError,
    InvalidLockID,
    InvalidName,
    OutcomeUnknown,
    Overloaded,
    error_from_code,
)
from holdfast_common.protocol.frames import (
    DECODE_ERRORS,
    Answers,
    Event,
    OperationBatch,
    Options,
    decode_answers,
    decode_batch,
    decode_events,
    decode_group_request,
    encode,
)
from holdfast_common.protocol.limits import NAME_BYTES_MAX, SLOTS, TOKEN_MAX
from holdfast_common.protocol.names import (
    SEPARATORS,
    check_name,
    count_prefixes,
    has_control_character,
    prefixes_of,
    slot_of,
    tag_of,
)
from holdfast_common.protocol.security.lockid import LockID, parse_lock_id
from holdfast_common.protocol.security.signing import sign, signing_key

KEY = signing_key("secret", 1)

# Names.


@pytest.mark.parametrize(
    "name", ["a", "a" * NAME_BYTES_MAX, "ü" * (NAME_BYTES_MAX // 2), " ", "a b/c:d", "🔒", "a\u00a0b"]
)
def test_valid_name_is_accepted(name: str) -> None:
    check_name(name)
    assert 0 <= slot_of(1, name) < SLOTS


@pytest.mark.parametrize(
    "name",
    [
        "",
        "a" * (NAME_BYTES_MAX + 1),
        "ü" * (NAME_BYTES_MAX // 2) + "a",
        "a\x00",
        "a\nb",
        "\x7f",
        "a\x85",
        "\ud800",
        7,
        None,
    ],
)
def test_invalid_name_is_rejected(name: str) -> None:
    with pytest.raises(InvalidName):
        check_name(name)


@given(st.text())
def test_any_string_is_either_a_valid_lock_name_or_raises_invalid_name(name: str) -> None:
    try:
        check_name(name)
    except InvalidName:
        return
    assert 0 < len(name.encode()) <= NAME_BYTES_MAX
    assert 0 <= slot_of(2, name) < SLOTS


def test_control_characters_are_exactly_those_of_unicode() -> None:
    for character in map(chr, range(0x11000)):
        assert has_control_character(f"a🔒{character}ü") == (unicodedata.category(character) == "Cc")


@given(st.text([*SEPARATORS, *"a{}ü\n"]))
def test_count_of_prefixes_equals_length_of_their_list(name: str) -> None:
    assert count_prefixes(name) == len(prefixes_of(name))


@pytest.mark.parametrize(
    ("name", "tag"),
    [("{a}b", "a"), ("x{a}b", "a"), ("{}b", "{}b"), ("{a", "{a"), ("a}", "a}"), ("{a}{b}", "a"), ("{{a}}", "{a")],
)
def test_hash_tags_follow_the_rules_of_redis_cluster(name: str, tag: str) -> None:
    assert tag_of(name) == tag
    assert slot_of(1, name) == slot_of(1, tag) or "{" in tag


def test_slots_are_well_spread_and_depend_on_tenant() -> None:
    slots = {slot_of(1, f"orders/{n}") for n in range(20_000)}
    assert len(slots) > SLOTS * 0.95
    assert any(slot_of(1, f"n{n}") != slot_of(2, f"n{n}") for n in range(10))


# LockIDs.


@given(
    st.builds(
        LockID,
        st.integers(1, 2**31),
        st.text(st.characters(codec="utf-8", exclude_categories=["Cc", "Cs"]), min_size=1, max_size=100),
        st.integers(1, TOKEN_MAX),
    )
)
def test_lock_id_round_trips(lock_id: LockID) -> None:
    assert parse_lock_id(lock_id.text(KEY), lock_id.tenant, KEY) == lock_id


@given(st.text(max_size=60), st.booleans())
def test_arbitrary_string_is_rejected_as_lock_id(text: str, prefixed: bool) -> None:
    with pytest.raises(InvalidLockID):
        parse_lock_id("hf1_" + text if prefixed else text, 1, KEY)


def test_mistyped_lock_id_is_rejected() -> None:
    text = LockID(1, "a", 7).text(KEY)
    for at in range(4, len(text)):
        changed = text[:at] + ("A" if text[at] != "A" else "B") + text[at + 1 :]
        try:
            # The last character may differ in its unused padding bits.
            assert parse_lock_id(changed, 1, KEY) == LockID(1, "a", 7)
            assert at == len(text) - 1
        except InvalidLockID:
            pass


def test_foreign_forged_and_damaged_lock_ids_give_same_error() -> None:
    key_of_2 = signing_key("secret", 2)
    texts = {
        "another tenant's": LockID(2, "a", 7).text(key_of_2),
        "another tenant's number, signed by ours": LockID(2, "a", 7).text(KEY),
        "ours, signed by another": LockID(1, "a", 7).text(key_of_2),
        "sealed without a key": LockID(1, "a", 7).text(b""),
        "of another purpose": "hf1_" + sign(KEY, b"page", msgspec.msgpack.encode([1, "a", 7])),
        "an impossible token": LockID(1, "a", 0).text(KEY),
        "damaged": LockID(1, "a", 7).text(KEY)[:-4],
    }
    told = set()
    for text in texts.values():
        with pytest.raises(InvalidLockID) as caught:
            parse_lock_id(text, 1, KEY)
        told.add(str(caught.value))
    assert len(told) == 1


def test_signing_keys_differ_by_tenant_and_cluster() -> None:
    assert len({signing_key(secret, tenant) for secret in ("a", "b") for tenant in (0, 1, 2**31)}) == 6


def test_deeply_nested_lock_id_is_rejected() -> None:
    """Skipping unknown fields is recursive, so it could overflow the stack of a caller that is already deep."""
    body = b"\x94\x01\xa1a\x07" + b"\x91" * 700 + b"\xc0"
    text = sign(KEY, b"lock id", body)

    def far_down(frames: int) -> None:
        if frames:
            far_down(frames - 1)
            return
        with pytest.raises(InvalidLockID):
            parse_lock_id("hf1_" + text, 1, KEY)

    far_down(400)


# Errors.


def test_every_error_code_maps_to_an_exception_and_unknown_codes_map_to_outcome_unknown() -> None:
    for code in Code:
        error = error_from_code(code, "why")
        assert error.code == code
        assert messages.refusal_of(error).code == code
    assert type(error_from_code(9999, "why")) is OutcomeUnknown
    overloaded = error_from_code(Code.OVERLOADED, "why", 70)
    assert isinstance(overloaded, Overloaded)
    assert overloaded.retry_after_ms == 70
    assert isinstance(overloaded, HoldfastError)


# Frames.

ints = st.integers(0, 2**53)
sections = st.integers(0, 6).flatmap(
    lambda n: st.builds(
        OperationBatch, ints, ints, st.binary(min_size=n, max_size=n), *[st.lists(ints, min_size=n, max_size=n)],
        st.lists(st.text(max_size=20), min_size=n, max_size=n),
        *[st.lists(ints, min_size=n, max_size=n)] * 4,
        st.dictionaries(st.integers(0, 6), st.builds(Options, st.integers(0, 3), metadata=st.binary(max_size=30))),
    )
)  # fmt: skip


@given(sections)
def test_batch_round_trips(section: OperationBatch) -> None:
    data = encode(section)
    assert decode_batch(data) == section


def test_responses_and_events_round_trip() -> None:
    answers = Answers(b"\x00\x01", [7, 0], [10_000, 0], {1: [3, 500, 0]})
    assert decode_answers(encode(answers)) == answers
    events = [Event(1, 1, 3, 2, 2, "a", 9, 0, 1, 3, "deploy")]
    assert decode_events(encode(events)) == events


DECODERS = (
    decode_batch, decode_group_request, decode_answers, decode_events, messages.decode_hello,
    messages.decode_welcome, messages.decode_refusal, messages.decode_request, messages.decode_table,
    messages.decode_roles, messages.decode_meta,
)  # fmt: skip


@given(st.binary(max_size=200))
@example(encode([1, 1, b"", [], ["x"]]).replace(b"\xa1x", b"\xa1\xff"))  # a name that is not UTF-8
@example(encode([1, 1, b"", [], ["xyz"]]).replace(b"\xa3xyz", b"\xa3\xed\xa0\x80"))  # a lone surrogate
@example(b"\x9f" + encode(1) * 2 + b"\x91" * 100_000)  # nested deeper than any stack
@example(b"\xdd\xff\xff\xff\xff")  # announces more items than it contains
def test_decoders_raise_only_decode_errors(data: bytes) -> None:
    for decode in DECODERS:
        try:
            decode(data)
        except DECODE_ERRORS:
            pass


def test_invalid_utf8_and_deep_nesting_are_decode_errors() -> None:
    section = OperationBatch(1, 1, b"\x03", [1], ["x"], [0], [0], [0], [0], {})
    with pytest.raises(DECODE_ERRORS):
        decode_batch(encode(section).replace(b"\xa1x", b"\xa1\xff"))
    shape = encode(section)[:-1]
    deeper = b"\x9b" + shape[1:] + b"\x80" + b"\x91" * 100_000 + b"\xc0"
    for decode in (decode_batch,):
        with pytest.raises(DECODE_ERRORS):
            decode(deeper)


def test_batch_with_unknown_field_is_rejected() -> None:
    """Skipping a field is recursive, and the maximum depth may differ between replicas."""
    section = encode(OperationBatch(1, 1, b"", [], [], [], [], [], [], {}))
    with pytest.raises(msgspec.ValidationError):
        decode_batch(b"\x9b" + section[1:] + encode([[]]))
