"""Bugs in the way that routers run commands on Redis keys."""

from __future__ import annotations

from holdfast.core import base_channel, call
from holdfast.protocol.frames import Kind
from holdfast_router.operations import _key_batches, key_procedure, keys
from holdfast_router.operations.key_state import Key
from holdfast_router.operations.requests import Get

from .mutant import Mutant, Promise, Selection, patch, patches

_UNANSWERED = "test_unanswered_write_is_unknown_and_cannot_undo_a_later_one"


def _caught_by(test: str) -> tuple[Selection]:
    return (Selection((f"tests/router/operations/test_keys.py::{test}",)),)


def _caught_in_batch(test: str) -> tuple[Selection]:
    return (Selection((f"tests/router/resp/test_semaphores.py::{test}",)),)


def _shows_revoked(self, state, name):
    self._run(state.revoked or state, name)


MUTANTS = (
    Mutant(
        "key procedure: the commands of a batch do not see each other's changes",
        Promise.SHARING,
        patch(_key_batches, "replace", lambda state, **_: state),
        _caught_in_batch("test_concurrent_callers_get_exactly_the_permits_of_a_semaphore"),
    ),
    Mutant(
        "key procedure: a write does not depend on the value that was compared",
        Promise.ONE_HOLDER,
        patch(key_procedure, "key_digest", lambda *_: b""),
        _caught_by("test_taking_failing_and_releasing_each_send_one_write"),
    ),
    Mutant(
        "key procedure: a guessed TTL is taken for the real one",
        Promise.FULL_TIME,
        patch(key_procedure, "_GUESSED_DEADLINE", 0),
        _caught_by("test_write_never_rests_on_a_guessed_ttl"),
    ),
    Mutant(
        "key procedure: a foreign name accepts writes",
        Promise.ONE_HOLDER,
        patch(Key, "_check_writable", lambda _: None),
        _caught_by("test_foreign_name_matches_no_value_and_cannot_be_changed"),
    ),
    Mutant(
        "key procedure: a revoked key is visible to every function",
        Promise.ONE_HOLDER,
        patch(key_procedure.Procedure, "_run_on_real_state", _shows_revoked),
        _caught_by("test_revoked_sorted_set_is_visible_only_to_a_function_that_deletes_it"),
    ),
    Mutant(
        "key procedure: a delayed update overtakes a later one",
        Promise.FULL_TIME,
        patch(call, "ORDERED", call.ORDERED.replace(bytes([Kind.UPDATE]), b"")),
        _caught_by(f"{_UNANSWERED}[extend]"),
    ),
    Mutant(
        "key procedure: a delayed deletion removes a later key",
        Promise.KEPT,
        patch(base_channel, "PARKED", base_channel.PARKED.replace(bytes([Kind.CREATE]), b"")),
        _caught_by(f"{_UNANSWERED}[take]"),
    ),
    Mutant(
        "key procedure: the API key's role and prefix are ignored",
        Promise.APART,
        patch(key_procedure, "check_permission", lambda *_: None),
        _caught_by("test_role_and_prefix_are_enforced_even_if_the_key_is_held"),
    ),
    Mutant(
        "key procedure: extensions and releases have no priority",
        Promise.FULL_TIME,
        patches(patch(keys, "Renew", Get), patch(keys, "Release", Get)),
        _caught_by("test_holders_of_a_throttled_tenant_keep_their_priority"),
    ),
)
