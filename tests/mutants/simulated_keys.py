"""One bug for each of the simulator's checks of Redis keys, which shows that the check works."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from holdfast_common.protocol.frames import Reason, Status
from holdfast_common.protocol.redis_keys import FOREVER
from holdfast_router.operations.redis_keys.procedure import Procedure
from holdfast_router.operations.redis_keys.state import Key
from holdfast_router.resp import hashes, renewals
from holdfast_router.resp.commands import Context
from holdfast_shard.backup import contents
from holdfast_shard.machine.handlers import redis_keys
from holdfast_shard.machine.handlers.redis_keys import RedisKeys
from holdfast_shard.machine.moves.transfer import Transfer
from holdfast_shard.machine.table.lock_table import LockTable
from holdfast_shard.machine.table.rows import Hold, Lock

from .mutant import Apply, Mutant, Promise, Selection, patch

_REVOKE, _EXPORTED, _CHANGE, _UPDATE = LockTable.revoke, RedisKeys.export_key, RedisKeys._change, RedisKeys.update


def _frees_keys_at_once(self: LockTable, hold: Hold, reason: int, text: str, until: int = 0) -> None:
    _REVOKE(self, hold, reason, text, until)
    if hold.key_type:
        self.break_now(hold, Reason.FORCED, text)


def _extends_revoked_keys(self: RedisKeys, client: Any, slot: int, name: str, *rest: Any, **named: Any) -> Any:
    lock = self._find(client.tenant, slot, name)
    if lock is not None and lock.redis_key is not None:
        lock.redis_key.revocation = None
    return _UPDATE(self, client, slot, name, *rest, **named)


def _keeps_the_deadline(self: RedisKeys, key: Hold, deadline: int, options: Any) -> Any:
    return _CHANGE(self, key, key.lease.deadline, options)


def _keeps_the_token(self: RedisKeys, key: Hold, deadline: int, options: Any) -> Any:
    key.metadata = options.metadata or key.metadata
    return _CHANGE(self, key, deadline, options)


def _exported_with(**fields: object) -> Apply:
    return patch(RedisKeys, "export_key", lambda self, key: replace(_EXPORTED(self, key), **fields))


async def _reports_success_without_writing(self: Procedure, *_: object) -> Any:
    return Status.OK, 0, None


def _mutant(name: str, breaks: Promise, apply: Apply, test: str) -> Mutant:
    caught_by = Selection((f"tests/simulation/{test if '::' in test else f'test_keys.py::{test}'}",))
    return Mutant(f"simulated keys: {name}", breaks, apply, (caught_by,))


_NATIVE = "test_keys_and_native_locks_exclude_each_other"
_CHANGES = "test_key_is_extended_persisted_shortened_and_handed_over"
_REVOKED = "test_revoked_key_stays_closed_while_its_holder_relies_on_it"
_MOVE = "test_keys_move_with_their_slots_while_they_are_held"

_REENTRANT = (
    Selection((
        "tests/simulation/test_keys.py::test_reentrant_lock_outlasts_a_repeated_release_and_is_renewed_with_another",
    )),
)  # fmt: skip


MUTANTS = (
    _mutant(
        "any hold can be updated", Promise.ONE_HOLDER,
        patch(Lock, "redis_key", property(lambda lock: next(iter(lock.holders), None))), _NATIVE,
    ),
    _mutant(
        "an update ignores its conditions", Promise.ONE_HOLDER, patch(redis_keys, "_matches", lambda *_: True),
        "test_late_release_of_an_expired_key_leaves_the_next_key_alone",
    ),
    _mutant(
        "WATCH notices nothing", Promise.ONE_HOLDER, patch(Key, "is_unchanged_since", lambda *_: True),
        "test_transactions_that_race_for_a_key_have_one_winner",
    ),
    _mutant("an extension has no effect", Promise.KEPT, patch(RedisKeys, "_change", _keeps_the_deadline), _CHANGES),
    _mutant(
        "another value keeps the token", Promise.TOKENS_RISE, patch(RedisKeys, "_change", _keeps_the_token), _CHANGES,
    ),
    _mutant("a revocation frees a key", Promise.ONE_HOLDER, patch(LockTable, "revoke", _frees_keys_at_once), _REVOKED),
    _mutant("a revoked key is extended", Promise.TOLD, patch(RedisKeys, "update", _extends_revoked_keys), _REVOKED),
    _mutant(
        "a key is acknowledged after the recall alone", Promise.KEPT,
        patch(Procedure, "_recall_and_create", _reports_success_without_writing),
        "test_key_recalls_a_negative_cache_or_a_delegated_hold",
    ),
    _mutant(
        "TIME is the router's wall clock", Promise.ONE_HOLDER,
        patch(Context, "now_ms", lambda self: int(self.wall_clock() * 1000)),
        "test_members_of_a_sorted_set_outlast_a_jump_of_the_routers_wall_clock",
    ),
    _mutant("a move drops keys", Promise.KEPT, patch(Transfer, "_export_keys", lambda *_: []), _MOVE),
    _mutant("a move forgets the TTL", Promise.NOTHING_LEFT, _exported_with(remaining_ms=FOREVER), _MOVE),
    _mutant("a move forgets a revocation", Promise.TOLD, _exported_with(revocation=None), _MOVE),
    _mutant(
        "a restore drops keys", Promise.ONE_HOLDER, patch(contents, "live_keys", lambda *_: []),
        "test_restores.py::test_restore_gives_no_redis_key_a_second_holder",
    ),
    Mutant(
        "hashes: a repeated release counts twice", Promise.ONE_HOLDER,
        patch(hashes, "write_record", lambda key, request, result: None), _REENTRANT,
    ),
    Mutant(
        "renewals: a script with several keys extends none", Promise.ONE_HOLDER,
        patch(renewals, "_lengthen", lambda key, ttl_ms: None), _REENTRANT,
    ),
)  # fmt: skip
