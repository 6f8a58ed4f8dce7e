"""Bugs in how the lock machine stores, moves and restores the keys of Redis clients."""

from msgspec.structs import replace

from holdfast_shard.backup import contents
from holdfast_shard.backup import keys as backed_up
from holdfast_shard.machine.handlers import dispatch, leases, redis_keys, release
from holdfast_shard.machine.handlers.moves import Moves
from holdfast_shard.machine.handlers.redis_keys import RedisKeys
from holdfast_shard.machine.handlers.responses import DONE

from .mutant import Mutant, Promise, Selection, patch

_KEYS = Selection(("tests/shard/machine/handlers/test_redis_keys.py",))
_MOVES = Selection(("tests/shard/machine/handlers/test_moves.py",))
_RESTORE = Selection(("tests/shard/backup/test_restore.py",))
_RESCUE = Selection(("tests/shard/backup/test_moves.py",))
_matches, _change, _exported, _pins = redis_keys._matches, RedisKeys._change, RedisKeys.export_key, Moves._pins_slot
_release, _next_deadline = release.Release.release, RedisKeys._next_deadline


def _keeps_its_token(self, key, deadline, options):
    if options.mode == key.key_type:
        key.metadata = options.metadata
    return _change(self, key, deadline, options)


def _ignores_the_read(self, key, ttl, seen_ttl):
    return _next_deadline(self, key, ttl, 0)


def _subtracts_twice(self, key, ttl, seen_ttl):
    return 2 * _next_deadline(self, key, ttl, seen_ttl) - _next_deadline(self, key, ttl, 0)


def _frees_at_once(self, client, slot, name, token, on_behalf):
    lock = self._lock_table.find(client.tenant, slot, name)
    if lock is not None and lock.redis_key is not None:
        lock.redis_key.flags = 0
    return _release(self, client, slot, name, token, on_behalf)


def _exports(change):
    return patch(RedisKeys, "export_key", lambda self, key: replace(_exported(self, key), **change(key)))


def _unrevoked(key, clock):
    return replace(backed_up.revoked_hold(key, clock), revocation=None)


def _mutant(name, breaks, apply, catcher=_KEYS):
    return Mutant(f"keys: {name}", breaks, apply, (catcher,))


MUTANTS = (
    _mutant(
        "an update ignores the deadline", Promise.ONE_HOLDER,
        patch(redis_keys, "_matches", lambda key, token, deadline, digest: _matches(key, token, 0, digest)),
    ),
    _mutant("another value keeps the token", Promise.TOKENS_RISE, patch(RedisKeys, "_change", _keeps_its_token)),
    _mutant("a set's clock runs slow", Promise.NOTHING_LEFT, patch(RedisKeys, "_next_deadline", _ignores_the_read)),
    _mutant("a set's clock runs fast", Promise.FULL_TIME, patch(RedisKeys, "_next_deadline", _subtracts_twice)),
    _mutant("a set grows beyond the quota", Promise.COUNTED, patch(redis_keys, "_outgrows_quota", lambda *_: False)),
    _mutant("a key replaces any hold", Promise.ONE_HOLDER, patch(redis_keys, "_may_replace", lambda *_: True)),
    _mutant("a release by token frees a key", Promise.ONE_HOLDER, patch(release.Release, "release", _frees_at_once)),
    _mutant("a renewal of a key succeeds", Promise.ONE_HOLDER, patch(leases, "HELD_BY_REDIS_KEY", DONE)),
    _mutant(
        "waiters behind a key do not pin its slot", Promise.IN_ORDER,
        patch(Moves, "_pins_slot", lambda self, lock: lock.redis_key is None and _pins(self, lock)), _MOVES,
    ),
    _mutant("a move drops the revocation", Promise.ONE_HOLDER, _exports(lambda _: {"revocation": None}), _MOVES),
    _mutant(
        "a group creates keys in slots that have left", Promise.ONE_HOLDER,
        patch(dispatch, "KINDS_WITH_NAME", dispatch.KINDS_WITH_NAME - {dispatch._CREATE}), _MOVES,
    ),
    _mutant(
        "a closed group creates keys", Promise.ONE_HOLDER,
        patch(dispatch, "_POSTPONED_WHILE_CLOSED", dispatch._POSTPONED_WHILE_CLOSED - {dispatch._CREATE}), _RESTORE,
    ),
    _mutant(
        "a restored key can be extended", Promise.ONE_HOLDER, patch(contents, "revoked_hold", _unrevoked), _RESTORE,
    ),
    _mutant(
        "a restore keeps the older of two keys", Promise.ONE_HOLDER,
        patch(contents, "recency", lambda key: -key.token), _RESCUE,
    ),
)  # fmt: skip
