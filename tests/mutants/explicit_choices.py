"""Bugs that make a dangerous choice for a user who has named none."""

from __future__ import annotations

from typing import Any

from holdfast.admin import Admin
from holdfast.fencing import web
from holdfast_cli.commands import tenants
from holdfast_router.admin import service

from .mutant import Mutant, Promise, Selection, patch

_KEY_TESTS = ("tests/system/integration/commands/test_key_choices.py",)


def _path_by_default(resource: Any, argument: str, path_key: str) -> Any:
    return resource or (lambda request: request[path_key])


MUTANTS = (
    Mutant(
        "defaults: the router creates a key for all tenants",
        Promise.APART,
        patch(service, "_require_named_tenant", lambda *_: None),
        (Selection(_KEY_TESTS, children=True),),
        undoes_default=True,
    ),
    Mutant(
        "defaults: key create names the operator's tenant itself",
        Promise.APART,
        patch(tenants, "_OPERATOR_ID", ""),
        (Selection((f"{_KEY_TESTS[0]}::test_operator_command_without_a_tenant_creates_no_key",)),),
        undoes_default=True,
    ),
    Mutant(
        "defaults: key rotate ends the old key at once",
        Promise.HEALTHY,
        patch(tenants.rotate, "__defaults__", (False, "0", None)),
        (Selection(_KEY_TESTS),),
        undoes_default=True,
    ),
    Mutant(
        "defaults: rotate_key ends the old key at once",
        Promise.HEALTHY,
        patch(Admin.rotate_key, "__kwdefaults__", {"overlap": 0, "expires": None}),
        (Selection(_KEY_TESTS),),
        undoes_default=True,
    ),
    Mutant(
        "defaults: the middleware fences each path alone",
        Promise.GATE,
        patch(web, "_checked_resource", _path_by_default),
        (Selection(("tests/sdk/fencing/test_web.py",)),),
        undoes_default=True,
    ),
)
