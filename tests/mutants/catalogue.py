"""All mutants, by name. Each is defined once: what tests elsewhere seed themselves is taken from there."""

from __future__ import annotations

import importlib
import pkgutil
from pathlib import Path

from .mutant import Mutant

_NOT_MUTANTS = {"__main__", "catalogue", "catching", "mutant", "plugin", "searching", "table", "test_mutants"}

MUTANTS: tuple[Mutant, ...] = tuple(
    each
    for module in pkgutil.iter_modules([str(Path(__file__).parent)])
    if module.name not in _NOT_MUTANTS
    for each in importlib.import_module(f"{__package__}.{module.name}").MUTANTS
)


def mutant(name: str) -> Mutant:
    """Raises LookupError for a name that no mutant has."""
    for each in MUTANTS:
        if each.name == name:
            return each
    raise LookupError(f"no mutant is called {name!r}")
