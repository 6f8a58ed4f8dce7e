"""Runs the simulator with a mutant."""

from __future__ import annotations

from tests.mutants.catalogue import mutant
from tests.simulation.search import first_failure


def search(name: str, first: int, seeds_max: int) -> dict[str, object]:
    """Return a verdict in the plugin's format, where ``ran`` counts seeds and ``failed`` names the violating seed."""
    found = first_failure(range(first, first + seeds_max), mutant(name).apply)
    if found is None:
        return {"ran": seeds_max, "failed": "", "why": "", "mistakes": []}
    clean = first_failure([found.seed], None)
    mistakes = [] if clean is None else [f"seed {found.seed} fails without the mutant too: {clean.violation}"]
    failed = "" if mistakes else f"seed {found.seed}"
    return {"ran": found.seeds_run, "failed": failed, "why": found.violation, "mistakes": mistakes}
