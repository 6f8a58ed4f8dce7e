"""Bugs of fencing in PostgreSQL that let a late write in, or commit what the caller rolls back."""

from __future__ import annotations

from holdfast.fencing import postgresql
from holdfast.fencing._postgresql_drivers import Driver
from holdfast.fencing._postgresql_script import install_script

from .mutant import Apply, Mutant, Promise, Selection, patch

_TRANSACTIONS = (Selection(("tests/sdk/fencing/test_postgresql_transactions.py",)),)
_INSTALL = (Selection(("tests/sdk/fencing/test_postgresql_install.py",)),)


def _in_script(old: str, new: str) -> Apply:
    assert install_script().count(old) == 1, old
    return patch(postgresql, "install_script", lambda schema: install_script(schema).replace(old, new))


MUTANTS = (
    Mutant(
        "a token in PostgreSQL not committed", Promise.GATE, patch(Driver, "commit", Driver.rollback), _TRANSACTIONS,
    ),
    Mutant(
        "a fence in PostgreSQL commits earlier writes", Promise.REJECTED,
        patch(Driver, "is_idle", lambda self: True), _TRANSACTIONS,
    ),
    Mutant(
        "a second token table in PostgreSQL", Promise.GATE,
        _in_script("IF target IS NULL AND copies <> '{}'", "IF false"), _INSTALL,
    ),
    Mutant(
        "a temporary table hides PostgreSQL's tokens", Promise.GATE,
        _in_script("format('%I, pg_temp', target)", "format('%I', target)"), _INSTALL,
    ),
    Mutant(
        "an old snapshot misses the first cleaning in PostgreSQL", Promise.GATE,
        _in_script("IF NOT FOUND THEN", "IF false THEN"), _INSTALL,
    ),
)  # fmt: skip
