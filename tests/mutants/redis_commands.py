"""Bugs in the Redis commands on one key."""

from __future__ import annotations

from collections.abc import Sequence

from holdfast_router.resp import commands
from holdfast_router.resp.commands import Context
from holdfast_router.resp.replies import OK, Reply

from .mutant import Mutant, Promise, Selection, patch

_COMMANDS = (Selection(("tests/router/resp/test_commands.py",)),)


def _reads_the_wall_clock(self: Context) -> int:
    return int(self.wall_clock() * 1000)


def _keeps_the_expiry_time(context: Context, ttl_ms: int | None) -> None:
    context.key.expire(ttl_ms)


def _keeps_the_first_name(self: Context, name: str) -> None:
    self.key.name = self.key.name or name


def _ignores_every_write(self: Context, name: bytes, keys: Sequence[bytes]) -> Reply:
    return OK if name == b"set" else _IGNORE_SIGNALS(self, name, keys)


_IGNORE_SIGNALS = Context._skip_signal_list_write

MUTANTS = (
    Mutant(
        "redis commands: a sorted set expires members by the wall clock", Promise.FULL_TIME,
        patch(Context, "now_ms", _reads_the_wall_clock), _COMMANDS,
    ),
    Mutant(
        "redis commands: a new TTL moves the clock of a sorted set", Promise.FULL_TIME,
        patch(commands, "_set_ttl", _keeps_the_expiry_time), _COMMANDS,
    ),
    Mutant(
        "redis commands: a second key is taken for the first", Promise.ONE_HOLDER,
        patch(Context, "bind_name", _keeps_the_first_name), _COMMANDS,
    ),
    Mutant(
        "redis commands: a SET of a signal list is acknowledged and ignored", Promise.ONE_HOLDER,
        patch(Context, "_skip_signal_list_write", _ignores_every_write), _COMMANDS,
    ),
)  # fmt: skip
