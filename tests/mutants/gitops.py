"""Bugs that let the chart's Job found a second cluster in a namespace that was deleted and synced again."""

from __future__ import annotations

from holdfast_shard.kubernetes.init import RECORD_KEY, RecordSecret

from .mutant import Mutant, Promise, Selection, patch


def _create_at_any_time(self: RecordSecret, data: bytes) -> None:
    self._secret.create({RECORD_KEY: data}, immutable=True)


MUTANTS = (
    Mutant(
        "the Job creates its record after init.before",
        Promise.ONE_HOLDER,
        patch(RecordSecret, "create", _create_at_any_time),
        (Selection(("tests/shard/kubernetes/test_init.py",)),),
    ),
)
