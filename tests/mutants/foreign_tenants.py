"""Bugs that let a group serve a tenant of another pool, whose names then have two owners."""

from __future__ import annotations

import pytest

from holdfast.protocol.frames import Answers, Kind, Mode, Stamped
from holdfast_shard.machine import LockMachine, lock_machine
from holdfast_shard.machine.handlers import dispatch
from holdfast_shard.machine.table.client_table import ClientTable
from holdfast_shard.machine.table.rows import Client
from holdfast_shard.node.serving.watches import Watches

from .mutant import Apply, Mutant, Promise, Selection, patch

_FOREIGN = Selection(("tests/shard/machine/handlers/test_foreign_tenants.py",))
_APPLY = dispatch.Dispatcher.apply


def _unchecked(owner: type, name: str) -> Apply:
    """Return a patch under which one method takes every tenant for one that the group serves."""
    real = getattr(owner, name)

    def method(*arguments: object) -> object:
        with pytest.MonkeyPatch.context() as monkeypatch:
            monkeypatch.setattr(ClientTable, "serves", lambda self, number: True)
            return real(*arguments)

    return patch(owner, name, method)


def _caches_for_anyone(self: dispatch.Dispatcher, client: Client, stamped: Stamped) -> Answers:
    """Leave foreign tenants to the quota, which does not count cache entries."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        if any(options.mode == Mode.CACHE for options in stamped.batch.options.values()):
            monkeypatch.setattr(ClientTable, "serves", lambda self, number: True)
        return _APPLY(self, client, stamped)


def _exempt(*kinds: int) -> Apply:
    return patch(dispatch, "_KINDS_NEEDING_SHARE", dispatch._KINDS_NEEDING_SHARE.difference(kinds))


MUTANTS = tuple(
    Mutant(f"foreign tenant: {name}", breaks, apply, (_FOREIGN,))
    for name, breaks, apply in (
        ("a write is applied", Promise.ONE_HOLDER, _exempt(*dispatch.KINDS_WITH_NAME)),
        ("a claim is applied", Promise.ONE_HOLDER, _exempt(Kind.CLAIM)),
        ("a name is cached as not held", Promise.FRESH_READS, patch(dispatch.Dispatcher, "apply", _caches_for_anyone)),
        ("a name is read as free", Promise.FRESH_READS, _unchecked(LockMachine, "_read_one")),
        ("a list is empty", Promise.FRESH_READS, patch(lock_machine, "_READS_OF_GROUP", ())),
        ("a watch is accepted", Promise.TOLD_OF_CHANGES, _unchecked(Watches, "on_request")),
        ("a client is registered", Promise.NOTHING_LEFT, _unchecked(LockMachine, "_register")),
        ("its row stays", Promise.NOTHING_LEFT, patch(ClientTable, "_has_lasting_state", lambda self, tenant: True)),
        ("its gates are dropped", Promise.KEPT, patch(ClientTable, "_has_lasting_state", lambda self, tenant: False)),
    )
)
