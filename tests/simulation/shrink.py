"""Shrinks a failing plan to fewer faults, clients and steps that still fail with the same cause."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import TypeVar

from tests.simulation.plan import Plan
from tests.simulation.run import run

T = TypeVar("T")
TRIALS_MAX = 300


def shrink(plan: Plan, cause: str, trials_max: int = TRIALS_MAX) -> Plan:
    """Return the smallest plan found within ``trials_max`` runs that still fails with ``cause``."""
    left = trials_max
    shrunk = True
    while shrunk and left > 0:
        shrunk = False
        for smaller in _smaller(plan):
            if left <= 0:
                break
            left -= 1
            if run(smaller).cause == cause:
                plan, shrunk = smaller, True
                break
    return plan


def _smaller(plan: Plan) -> Iterator[Plan]:
    if plan.operations_min:
        yield replace(plan, operations_min=0)
    for faults in _less(plan.faults):
        yield replace(plan, faults=faults)
    for ambushes in _less(plan.ambushes):
        yield replace(plan, ambushes=ambushes)
    for changes in _less(plan.changes):
        yield replace(plan, changes=changes)
    for occupants in _less(plan.occupants):
        yield replace(plan, occupants=occupants)
    for jobs in _less(plan.limited_jobs):
        yield replace(plan, limited_jobs=jobs)
    if plan.has_stray:
        yield replace(plan, has_stray=False)
    for clients in _less(plan.clients):
        if clients:
            yield replace(plan, clients=clients)
    for client, before in enumerate(plan.clients):
        workers = before.workers
        for worker, steps in enumerate(workers):
            for fewer in _less(steps):
                after = replace(before, workers=(*workers[:worker], fewer, *workers[worker + 1 :]))
                yield replace(plan, clients=(*plan.clients[:client], after, *plan.clients[client + 1 :]))


def _less(items: tuple[T, ...]) -> Iterator[tuple[T, ...]]:
    """Yield copies of ``items`` with one chunk removed, from halves down to single items."""
    size = len(items) // 2
    while size:
        for at in range(len(items) - size, -1, -size):
            yield items[:at] + items[at + size :]
        size //= 2
    if len(items) == 1:
        yield ()
