"""Bugs in deadlock detection."""

from __future__ import annotations

from holdfast_router.deadlocks import detector, graph

from .mutant import Mutant, Promise, Selection, patch

_GRAPH = Selection(("tests/router/deadlocks/test_graph.py",))
_DETECTOR = Selection(("tests/router/deadlocks/test_detector.py",))

MUTANTS = [
    Mutant(
        "a wait for a semaphore is a deadlock although a permit will be released", Promise.DEADLOCK,
        patch(graph, "_is_grantable", lambda mode, permits, holders, capacity: not holders), (_GRAPH,),
    ),
    Mutant(
        "a cycle is reported without confirmation", Promise.DEADLOCK,
        patch(detector, "_repeated_waits", lambda waits, reports, before: waits), (_DETECTOR,),
    ),
]  # fmt: skip
