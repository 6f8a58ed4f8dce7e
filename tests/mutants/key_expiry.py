"""Bugs in the expiry and rotation of API keys."""

from __future__ import annotations

from holdfast.protocol.changes import decode_change
from holdfast_router.meta._key_expiry import ClusterClock, ExpirySchedule
from holdfast_shard.machine import meta
from holdfast_shard.machine.meta_state import _key_expiries, tenancy
from holdfast_shard.machine.meta_state.tenancy import Tenancy

from .mutant import Mutant, Promise, Selection, patch

_MACHINE = (Selection(("tests/shard/machine/test_key_expiry.py",)),)
_ROUTER = (Selection(("tests/router/meta/test_key_expiry.py",)),)
_ROWS = Tenancy.rows

MUTANTS = (
    Mutant(
        "key expiry: an overlap extends the old key",
        Promise.APART,
        patch(_key_expiries, "_earlier", lambda end_ms, _: end_ms),
        _MACHINE,
    ),
    Mutant(
        "key expiry: a key creates one that outlives it",
        Promise.APART,
        patch(Tenancy, "_lifetime_limit_ms", lambda *_: None),
        _MACHINE,
    ),
    Mutant(
        "key expiry: all operator keys may expire",
        Promise.KEPT,
        patch(tenancy, "_check_operator_access", lambda _: None),
        _MACHINE,
    ),
    Mutant(
        "key expiry: snapshots omit it",
        Promise.DURABLE,
        patch(Tenancy, "rows", lambda self: (row for row in _ROWS(self) if row[0] != 4)),
        _MACHINE,
    ),
    Mutant(
        "key expiry: level 5 applies it",
        Promise.ALIKE,
        patch(meta, "decode_change_without_expiry", decode_change),
        _MACHINE,
    ),
    Mutant(
        "key expiry: a router accepts an expired key",
        Promise.APART,
        patch(ExpirySchedule, "has_expired", lambda *_: False),
        _ROUTER,
    ),
    Mutant(
        "key expiry: connections stay open", Promise.APART, patch(ExpirySchedule, "take_expired", lambda _: []), _ROUTER
    ),
    Mutant(
        "key expiry: a router relies on its own clock",
        Promise.HEALTHY,
        patch(ClusterClock, "follow", lambda *_: None),
        _ROUTER,
    ),
)
