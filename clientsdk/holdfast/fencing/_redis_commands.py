"""Determines which arguments of a Redis command are keys, and which commands are read-only.

Redis can report this itself, but that takes another request and a permission that many users lack. The tests compare
these tables with a real server. An unlisted command is assumed to write, and to have its key as the first argument.
"""

from __future__ import annotations

from typing import Final, TypeAlias

Word: TypeAlias = str | bytes | int | float
Command: TypeAlias = tuple[Word, ...]

_READ_ONLY: Final = frozenset(
    """
    BITCOUNT BITFIELD_RO BITPOS DBSIZE DUMP EXISTS EXPIRETIME GEODIST GEOHASH GEOPOS GEORADIUSBYMEMBER_RO GEORADIUS_RO
    GEOSEARCH GET GETBIT GETRANGE HEXISTS HGET HGETALL HKEYS HLEN HMGET HRANDFIELD HSCAN HSTRLEN HVALS JSON.GET KEYS LCS
    LINDEX LLEN LPOS LRANGE MGET OBJECT PEXPIRETIME PFCOUNT PTTL RANDOMKEY SCAN SCARD SDIFF SINTER SINTERCARD SISMEMBER
    SMEMBERS SMISMEMBER SORT_RO SRANDMEMBER SSCAN STRLEN SUBSTR SUNION TOUCH TTL TYPE XINFO XLEN XPENDING XRANGE XREAD
    XREVRANGE ZCARD ZCOUNT ZDIFF ZINTER ZINTERCARD ZLEXCOUNT ZMSCORE ZRANDMEMBER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANK
    ZREVRANGE ZREVRANGEBYLEX ZREVRANGEBYSCORE ZREVRANK ZSCAN ZSCORE ZUNION
    """.split()  # noqa: SIM905 - a list would take a line for each name
)

_KEY_POSITIONS: Final = {
    name: positions
    for names, positions in (
        ("CLUSTER COMMAND ECHO FLUSHALL FLUSHDB INFO KEYS LOLWUT PING PUBLISH PUBSUB SCAN SELECT", slice(0)),
        ("SLOWLOG SWAPDB WAIT WAITAOF", slice(0)),
        ("DEL EXISTS MGET PFCOUNT PFMERGE SDIFF SDIFFSTORE SINTER SINTERSTORE SUNION SUNIONSTORE", slice(1, None)),
        ("TOUCH UNLINK", slice(1, None)),
        ("BLMOVE BRPOPLPUSH COPY GEOSEARCHSTORE LCS LMOVE RENAME RENAMENX RPOPLPUSH SMOVE ZRANGESTORE", slice(1, 3)),
        ("BLPOP BRPOP BZPOPMAX BZPOPMIN", slice(1, -1)),
        ("MSET MSETNX", slice(1, None, 2)),
        ("MEMORY OBJECT PFDEBUG XGROUP XINFO", slice(2, 3)),
        ("BITOP", slice(2, None)),
    )
    for name in names.split()
}

_KEY_COUNT_POSITION: Final = {
    **dict.fromkeys(("LMPOP", "SINTERCARD", "ZDIFF", "ZINTER", "ZINTERCARD", "ZMPOP", "ZUNION"), 1),
    **dict.fromkeys(("BLMPOP", "BZMPOP", "ZDIFFSTORE", "ZINTERSTORE", "ZUNIONSTORE"), 2),
}

_FIRST_OPTION_POSITION: Final = {"SORT": 2, "GEORADIUS": 6, "GEORADIUSBYMEMBER": 5}
"""The commands that take a second key after STORE."""


def keyword(word: Word) -> str:
    """Return a word as an upper-case string, for comparison with the names of commands and options."""
    return (word.decode("latin-1") if isinstance(word, bytes) else str(word)).upper()


def is_read_only(command: Command) -> bool:
    return keyword(command[0]) in _READ_ONLY


def keys_of(command: Command) -> Command:
    """Return the keys of a command. For a malformed command return any of its words; Redis reports the mistake."""
    name = keyword(command[0])
    if name in _KEY_COUNT_POSITION:
        index = _KEY_COUNT_POSITION[name]
        count = keyword(command[index]) if index < len(command) else ""
        destination = command[1:2] if name.endswith("STORE") else ()
        return destination + (command[index + 1 : index + 1 + int(count)] if count.isdecimal() else ())
    if name in _FIRST_OPTION_POSITION:
        return command[1:2] + _words_after_option(command, _FIRST_OPTION_POSITION[name], "STORE", "STOREDIST")[:1]
    if name in {"XREAD", "XREADGROUP"}:
        keys_and_ids = _words_after_option(command, 1, "STREAMS")
        return keys_and_ids[: len(keys_and_ids) // 2]
    if name == "MIGRATE":
        return _words_after_option(command, 6, "KEYS") or command[3:4]
    if name == "MSETEX":
        count = keyword(command[1]) if len(command) > 1 else ""
        return command[2 : 2 + 2 * int(count) : 2] if count.isdecimal() else ()
    return command[_KEY_POSITIONS.get(name, slice(1, 2))]


def _words_after_option(command: Command, index: int, *options: str) -> Command:
    """Return the words that follow the first of ``options``, searching from position ``index``."""
    while index < len(command):
        option = keyword(command[index])
        if option in options:
            return command[index + 1 :]
        # Skip the arguments that the caller chooses freely, since they can be spelled like an option.
        index += 1 + {"BY": 1, "GET": 1, "AUTH": 1, "AUTH2": 2, "GROUP": 2}.get(option, 0)
    return ()
