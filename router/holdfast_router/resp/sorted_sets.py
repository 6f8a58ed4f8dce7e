"""The commands on sorted sets, which Symfony uses for every lock.

A set is stored in its key's value as the MessagePack array ``[expiry time or nil, [[score, member], ...]]``. The expiry
time minus the key's remaining TTL is the set's clock. Scripts expire members by that clock, so the wall clocks of
routers do not decide when a member has expired.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from holdfast_common.protocol.limits import SORTED_SET_BYTES_MAX

from ..operations.redis_keys.state import SORTED_SET, Key
from .arguments import SYNTAX, double, integer, strtod
from .replies import WRONG_TYPE, Double, Error, Refused, Reply

Rows = list[tuple[float, bytes]]
"""Pairs of a score and a member. A stored set has them in ascending order."""

ROWS_PER_STEP: Final = 8
"""The number of rows that cost as much as a step of a script. Every command handles the whole set."""

# A key's value stores this tuple by position, and routers of every release read it, so it never changes.
_DECODER: Final = msgspec.msgpack.Decoder(tuple[int | None, Rows])


def load(key: Key) -> tuple[int | None, Rows]:
    """Return the expiry time of a set in Unix milliseconds, and its rows. A missing key is an empty set."""
    if not key.exists:
        return None, []
    if key.type != SORTED_SET:
        raise Error(WRONG_TYPE)
    try:
        expires_ms, rows = _DECODER.decode(key.value)
    except msgspec.DecodeError:
        raise Refused(f"UNSUPPORTED key {key.name!r} does not contain a valid sorted set: delete it") from None
    key.lua_steps += len(rows) // ROWS_PER_STEP
    return expires_ms, rows


def store(key: Key, expires_ms: int | None, rows: Rows) -> None:
    """Write a set, or delete it if it is empty."""
    if not rows:
        key.delete()
        return
    # The size is checked with room for an expiry time, so that a full set can still be given a TTL.
    size = len(msgspec.msgpack.encode((1 << 62, rows)))
    if size > SORTED_SET_BYTES_MAX:
        raise Refused(f"LIMIT a sorted set must take at most {SORTED_SET_BYTES_MAX} bytes, got {size}")
    key.store(SORTED_SET, msgspec.msgpack.encode((expires_ms, rows)))


def _zadd_arguments(arguments: Sequence[bytes]) -> tuple[set[bytes], Rows]:
    """Return the flags of ``ZADD``, and its scores and members in the given order."""
    flags = set()
    first = 0
    while first < len(arguments) and (flag := arguments[first].lower()) in (b"nx", b"xx", b"gt", b"lt", b"ch", b"incr"):
        flags.add(flag)
        first += 1
    pairs = arguments[first:]
    if not pairs or len(pairs) % 2:
        raise Error(SYNTAX)
    if {b"nx", b"xx"} <= flags:
        raise Error("ERR XX and NX options at the same time are not compatible")
    if len(flags & {b"nx", b"gt", b"lt"}) > 1:
        raise Error("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"incr" in flags and len(pairs) > 2:
        raise Error("ERR INCR option supports a single increment-element pair")
    return flags, [(double(score), member) for score, member in zip(pairs[::2], pairs[1::2], strict=True)]


def zadd(key: Key, *arguments: bytes) -> Reply:
    flags, new_rows = _zadd_arguments(arguments)
    expires_ms, rows = load(key)
    scores = {member: score for score, member in rows}
    changed = 0
    accepted: Double | None = None
    for number, member in new_rows:
        old_score = scores.get(member)
        if (b"nx" in flags and old_score is not None) or (b"xx" in flags and old_score is None):
            continue
        score = old_score + number if old_score is not None and b"incr" in flags else number
        if math.isnan(score):
            raise Error("ERR resulting score is not a number (NaN)")
        if old_score is not None and (
            (b"gt" in flags and score <= old_score) or (b"lt" in flags and score >= old_score)
        ):
            continue
        changed += score != old_score
        scores[member] = score + 0.0  # Redis stores -0 as 0.
        accepted = _format_score(score)
    if changed:
        store(key, expires_ms, sorted((score, member) for member, score in scores.items()))
    if b"incr" in flags:
        return accepted
    return changed if b"ch" in flags else len(scores) - len(rows)


def zrem(key: Key, *members: bytes) -> int:
    unwanted = set(members)
    return _remove(key, lambda _score, member: member in unwanted)


def zremrangebyscore(key: Key, low: bytes, high: bytes) -> int:
    is_within = _score_range(low, high)
    return _remove(key, lambda score, _member: is_within(score))


def zscore(key: Key, wanted: bytes) -> Reply:
    return next((_format_score(score) for score, member in load(key)[1] if member == wanted), None)


def zcard(key: Key) -> int:
    return len(load(key)[1])


def zcount(key: Key, low: bytes, high: bytes) -> int:
    is_within = _score_range(low, high)
    return sum(is_within(score) for score, _ in load(key)[1])


def zrange(key: Key, start: bytes, stop: bytes, *options: bytes, is_zrevrange: bool, protocol: int) -> Reply:
    flags = set()
    offset, count = 0, -1
    rest = list(reversed(options))
    while rest:
        option = rest.pop().lower()
        if option == b"limit" and len(rest) >= 2:
            offset, count = integer(rest.pop()), integer(rest.pop())
        elif option == b"withscores" or (option in (b"rev", b"byscore") and option not in flags and not is_zrevrange):
            flags.add(option)
        elif option == b"bylex" and not is_zrevrange:
            raise Refused("UNSUPPORTED the option BYLEX of ZRANGE is not supported")
        else:
            raise Error(SYNTAX)
    step = -1 if is_zrevrange or b"rev" in flags else 1
    if b"byscore" in flags:
        is_within = _score_range(start, stop) if step == 1 else _score_range(stop, start)
        rows = [row for row in load(key)[1][::step] if is_within(row[0])]
        rows = [] if offset < 0 else rows[offset : None if count < 0 else offset + count]
    elif count != -1:
        raise Error("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    else:
        ranks = slice(integer(start), integer(stop) + 1 or None)
        rows = load(key)[1][::step][ranks]
    if b"withscores" not in flags:
        return [member for _, member in rows]
    if protocol == 3:
        return [[member, _format_score(score)] for score, member in rows]
    return [item for score, member in rows for item in (member, _format_score(score))]


def _remove(key: Key, is_unwanted: Callable[[float, bytes], bool]) -> int:
    expires_ms, rows = load(key)
    remaining = [row for row in rows if not is_unwanted(*row)]
    if len(remaining) < len(rows):
        store(key, expires_ms, remaining)
    return len(rows) - len(remaining)


def _score_range(low_text: bytes, high_text: bytes) -> Callable[[float], bool]:
    """Parse the bounds of a range of scores. A bound that starts with ``(`` is excluded, and an empty one is 0."""
    low, high = (strtod(text.removeprefix(b"(") or b"0") for text in (low_text, high_text))
    if low is None or high is None or math.isnan(low) or math.isnan(high):
        raise Error("ERR min or max is not a float")
    excluded = [bound for bound, text in ((low, low_text), (high, high_text)) if text.startswith(b"(")]
    return lambda score: low <= score <= high and score not in excluded


def _format_score(score: float) -> Double:
    return Double(b"%.17g" % score)
