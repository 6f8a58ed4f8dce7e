"""Bugs in the hashes, channels and renewals of several keys that Redisson and Spring Integration use."""

from __future__ import annotations

from dataclasses import replace

from holdfast.errors import HoldfastError
from holdfast_router.operations import key_extension, keys
from holdfast_router.operations.key_extension import Extension
from holdfast_router.operations.key_procedure import FREE
from holdfast_router.operations.key_state import Key
from holdfast_router.operations.requests import GetOne
from holdfast_router.operations.streams import WatchStream
from holdfast_router.resp import channels, hashes, renewals, subscriptions
from holdfast_router.resp.commands import COMMANDS, Context
from holdfast_router.resp.renewals import Renewal
from holdfast_router.resp.subscriptions import Subscriptions

from .mutant import Mutant, Promise, Selection, patch

_HASHES, _RENEWALS, _SUBSCRIPTIONS = (
    (Selection((f"tests/router/resp/test_{name}.py",)),) for name in ("hashes", "renewals", "subscriptions")
)
_SIMULATED = (
    Selection((
        "tests/simulation/test_keys.py::test_reentrant_lock_outlasts_a_repeated_release_and_is_renewed_with_another",
    )),
)  # fmt: skip
_read, _skip, _redisson_keys = Extension._read, WatchStream.skip_to_releases, channels._redisson_keys


_token = Key.token.fget


class _AnyToken(int):
    def __ne__(self, other):
        return False


def _sets_any_ttl(key, ttl_ms):
    key.expire(ttl_ms)


def _runs_any_command(self, keys, argv):
    return Context(keys.get(argv[1].decode(), Key(FREE)), 0).call(argv)


async def _unread_key_is_free(self, core, name):
    try:
        await _read(self, core, name)
    except HoldfastError:
        self._is_stale = True


async def _reports_only_changes(self, deadline):
    await _skip(self, deadline)
    self._watch.repeats_free = False


def _publishes_anywhere(monkeypatch):
    monkeypatch.setitem(COMMANDS, b"publish", replace(COMMANDS[b"publish"], run=lambda *_: 0))


def _forgets_the_connection(self):
    self.subscriber = None


MUTANTS = (
    Mutant(
        "hashes: a repeated release counts twice", Promise.ONE_HOLDER,
        patch(hashes, "write_record", lambda key, request, result: None), _SIMULATED,
    ),
    Mutant(
        "hashes: any release gets the result of the last one", Promise.NOTHING_LEFT,
        patch(hashes, "read_record", lambda key, request: max(hashes._load(key)[1].values(), default=None)), _HASHES,
    ),
    Mutant("hashes: only the last release is remembered", Promise.ONE_HOLDER, patch(hashes, "RECORDS_MAX", 1), _HASHES),
    Mutant(
        "renewals: a script with several keys extends none", Promise.ONE_HOLDER,
        patch(renewals, "_lengthen", lambda key, ttl_ms: None), _SIMULATED,
    ),
    Mutant(
        "renewals: a script with several keys shortens a TTL", Promise.FULL_TIME,
        patch(renewals, "_lengthen", _sets_any_ttl), _RENEWALS,
    ),
    Mutant(
        "renewals: a script with several keys may write anything", Promise.ONE_HOLDER,
        patch(Renewal, "_call", _runs_any_command), _RENEWALS,
    ),
    Mutant(
        "renewals: the next holder's key is extended", Promise.ONE_HOLDER,
        patch(Key, "token", property(lambda key: _AnyToken(_token(key)))), _RENEWALS,
    ),
    Mutant(
        "renewals: the keys are admitted as reads", Promise.HEALTHY, patch(keys, "RenewOne", GetOne), _RENEWALS,
    ),
    Mutant(
        "renewals: a key that cannot be read is reported as lost", Promise.HEALTHY,
        patch(Extension, "_read", _unread_key_is_free), _RENEWALS,
    ),
    Mutant(
        "renewals: all keys wait for the slowest group", Promise.HEALTHY,
        patch(key_extension, "SLOW_GROUP_S", None), _RENEWALS,
    ),
    Mutant(
        "channels: a short hold is not announced", Promise.TOLD_OF_CHANGES,
        patch(WatchStream, "skip_to_releases", _reports_only_changes), _SUBSCRIPTIONS,
    ),
    Mutant(
        "channels: a lock whose name is in braces is not watched", Promise.TOLD_OF_CHANGES,
        patch(channels, "_redisson_keys", lambda channel: _redisson_keys(channel)[:1]), _SUBSCRIPTIONS,
    ),
    Mutant("channels: every message is accepted and dropped", Promise.KEPT, _publishes_anywhere, _HASHES),
    Mutant(
        "channels: watches outlive their connection", Promise.NOTHING_LEFT,
        patch(Subscriptions, "close", _forgets_the_connection), _SUBSCRIPTIONS,
    ),
    Mutant(
        "channels: a connection has any number of subscriptions", Promise.COUNTED,
        patch(subscriptions, "SUBSCRIPTIONS_MAX", 1 << 30), _SUBSCRIPTIONS,
    ),
)  # fmt: skip
