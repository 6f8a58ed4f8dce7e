"""The list of all mutants. Bugs that other tests define are imported from there, so that each is defined once."""

from __future__ import annotations

import importlib
import pkgutil
from pathlib import Path

from .mutant import Mutant

_NOT_MUTANTS = {
    "__main__",
    "catalogue",
    "catching",
    "mutant",
    "plugin",
    "progress",
    "searching",
    "table",
    "test_mutants",
}

MUTANTS: tuple[Mutant, ...] = tuple(
    each
    for module in pkgutil.iter_modules([str(Path(__file__).parent)])
    if module.name not in _NOT_MUTANTS
    for each in importlib.import_module(f"{__package__}.{module.name}").MUTANTS
)


def mutant(name: str) -> Mutant:
    """Return the mutant with this name, or raise ``LookupError``."""
    for each in MUTANTS:
        if each.name == name:
            return each
    raise LookupError(f"no mutant is called {name!r}")
