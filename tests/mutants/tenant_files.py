"""Bugs in ``holdfast tenant apply``."""

from __future__ import annotations

from holdfast.cli.commands import _tenant_apply, _tenant_file

from .mutant import Mutant, Promise, Selection, patch

_APPLY = (Selection(("tests/system/integration/test_tenant_apply.py",)),)

MUTANTS = (
    Mutant(
        "tenant apply: only the cluster checks quotas", Promise.REJECTED,
        patch(_tenant_file, "check_quota", lambda *_: None), _APPLY,
    ),
    Mutant(
        "tenant apply: pools are not checked first", Promise.REJECTED,
        patch(_tenant_apply, "_pool_problem", lambda *_: ""), _APPLY,
    ),
    Mutant(
        "tenant apply: the difference ignores a tenant's own burst", Promise.ONCE,
        patch(_tenant_apply, "is_default_burst", lambda *_: True), _APPLY,
    ),
)  # fmt: skip
