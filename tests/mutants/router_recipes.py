"""Bugs in the way that routers run the recipes for HTTP and gRPC callers."""

from __future__ import annotations

from holdfast_router.operations import recipes
from holdfast_shard.machine.table.request_ids import RequestIds

from .mutant import Mutant, Promise, Selection, patch


def _caught_by(test: str) -> tuple[Selection]:
    return (Selection((f"tests/system/contract/test_recipes.py::{test}",), children=True),)


MUTANTS = (
    Mutant(
        "router recipe: the success of a job is not recorded",
        Promise.WINDOW,
        patch(recipes._JobStart, "pending_record", None),
        _caught_by("test_job_with_retry_runs_again_until_its_success_is_recorded"),
    ),
    Mutant(
        "router recipe: a repeated offer is applied again",
        Promise.ONCE,
        patch(RequestIds, "note_change", lambda *_: None),
        (Selection(("tests/shard/machine/handlers/test_late_copies.py",)),),
    ),
    Mutant(
        "router recipe: the key's role and prefix are ignored",
        Promise.APART,
        patch(recipes, "check_permission", lambda *_: None),
        _caught_by("test_role_prefix_and_tenant_limit_every_recipe"),
    ),
)
