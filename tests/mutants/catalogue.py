"""All mutants, by name. Each is defined once: what tests elsewhere seed themselves is taken from there."""

from __future__ import annotations

from . import (
    admission,
    agent,
    audit,
    delegated,
    edges,
    engine,
    freeing,
    fronts,
    locks,
    machine,
    node,
    programs,
    recipes,
    router,
    sdk,
    shares,
    storage,
    tenants,
    usage,
    waiting,
    watches,
)
from .mutant import Mutant

MUTANTS: tuple[Mutant, ...] = (
    *engine.MUTANTS,
    *audit.MUTANTS,
    *storage.MUTANTS,
    *machine.MUTANTS,
    *locks.MUTANTS,
    *freeing.MUTANTS,
    *delegated.MUTANTS,
    *shares.MUTANTS,
    *node.MUTANTS,
    *router.MUTANTS,
    *admission.MUTANTS,
    *agent.MUTANTS,
    *sdk.MUTANTS,
    *programs.MUTANTS,
    *edges.MUTANTS,
    *fronts.MUTANTS,
    *tenants.MUTANTS,
    *waiting.MUTANTS,
    *watches.MUTANTS,
    *recipes.MUTANTS,
    *usage.MUTANTS,
)


def mutant(name: str) -> Mutant:
    """Raises LookupError for a name that no mutant has."""
    for each in MUTANTS:
        if each.name == name:
            return each
    raise LookupError(f"no mutant is called {name!r}")
