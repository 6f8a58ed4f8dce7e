"""Finds deadlocks in the waits that clients have reported and the state of their locks. This module does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, TypeVar

from holdfast_common.protocol.deadlocks import Wait
from holdfast_common.protocol.frames import HolderView, LockView, Mode, WaiterView
from holdfast_common.protocol.names import folders_of

_TREE_MODES: Final[dict[int, int]] = {Mode.TREE: Mode.EXCLUSIVE, Mode.TREE_SHARED: Mode.SHARED}

Node = TypeVar("Node", bound=Hashable)


@dataclass(frozen=True)
class LockState:
    """A lock as its group has reported it."""

    view: LockView
    first_waiter: WaiterView | None = None
    """The head of the queue, if it is known. No other waiter is granted the lock before it."""


class _Request(NamedTuple):
    """The request of a wait. Equal requests have the same blockers, so they share one node of the graph.

    Otherwise the number of edges would be the number of a lock's waiters times the number of its holders.
    """

    name: str
    mode: int
    permits: int = 0


Cycle = list[tuple[Wait, list[str]]]
"""The waits of a deadlock, each with the names of its locks that block other waits of that deadlock."""


def cycles_in(edges: Mapping[Node, Iterable[Node]]) -> list[list[Node]]:
    """Return the strongly connected components that contain a cycle, each in depth-first order (Tarjan, 1972)."""
    order: dict[Node, int] = {}
    low: dict[Node, int] = {}
    stack: list[Node] = []
    cycles = []
    for root in edges:
        if root in order:
            continue
        order[root] = low[root] = len(order)
        path = [(root, iter(edges[root]), len(stack))]
        stack.append(root)
        while path:
            node, successors, depth = path[-1]
            for other in successors:
                if other not in order:
                    order[other] = low[other] = len(order)
                    path.append((other, iter(edges.get(other, ())), len(stack)))
                    stack.append(other)
                    break
                if other in low:
                    low[node] = min(low[node], order[other])
            else:
                path.pop()
                if low[node] < order[node]:
                    low[path[-1][0]] = min(low[path[-1][0]], low[node])
                    continue
                component, stack[depth:] = stack[depth:], []
                for member in component:
                    del low[member]
                if len(component) > 1 or node in edges.get(node, ()):
                    cycles.append(component)
    return cycles


class _RelatedNames:
    """Finds the held names that can block a wait: its own name and, for a tree lock, those above and below it."""

    def __init__(self, held: Iterable[str]) -> None:
        self._held = set(held)
        self._below: defaultdict[str, list[str]] = defaultdict(list)
        for name in sorted(self._held):
            for folder in _folders(name):
                self._below[folder].append(name)

    def for_request(self, request: _Request) -> list[str]:
        names = [request.name]
        if request.mode in _TREE_MODES:
            names += [*_folders(request.name), *self._below.get(request.name, ())]
        return [name for name in names if name in self._held]


def _folders(name: str) -> list[str]:
    """Return the ancestors of a name in the hierarchy of tree locks, or nothing if the name has no ``{tag}``."""
    return folders_of(name) if "}" in name.partition("{")[2] else []


def suspected_cycles(waits: Mapping[int, Wait]) -> list[tuple[list[int], set[str]]]:
    """Return each set of waits that forms a cycle according to the reports alone, with the names that it involves."""
    edges: defaultdict[int | str | _Request, list[int | str | _Request]] = defaultdict(list)
    for wait in waits.values():
        for name, _ in wait.holds:
            edges[name].append(wait.id)
    related_names = _RelatedNames(name for name in edges if isinstance(name, str))
    for wait in waits.values():
        request = _Request(wait.name, wait.mode)
        edges[wait.id].append(request)
        if request not in edges:
            edges[request] += related_names.for_request(request)
    cycles = []
    for component in cycles_in(edges):
        members = [node for node in component if isinstance(node, int)]
        names = {node for node in component if isinstance(node, str)}
        cycles.append((members, names | {waits[member].name for member in members}))
    return cycles


def find_deadlocks(waits: Sequence[Wait], locks: Mapping[str, LockState]) -> list[Cycle]:
    """Return the cycles among the waits that cannot end even if all other holders release their locks."""
    stuck = {wait.id: wait for wait in waits if wait.name in locks and locks[wait.name].view.waiters}
    requests = {wait_id: _Request(wait.name, wait.mode, wait.permits) for wait_id, wait in stuck.items()}
    blockers = _lasting_blockers(stuck, requests, locks)
    stuck = {wait_id: wait for wait_id, wait in stuck.items() if requests[wait_id] in blockers}
    edges: dict[int | _Request, Sequence[int | _Request]] = {wait_id: [requests[wait_id]] for wait_id in sorted(stuck)}
    for request, holds in blockers.items():
        edges[request] = sorted({other for _, other in holds})
    cycles = []
    for component in cycles_in(edges):
        members = [node for node in component if isinstance(node, int)]
        blocking: defaultdict[int, set[str]] = defaultdict(set)
        for request in {requests[member] for member in members}:
            for name, other in blockers[request]:
                blocking[other].add(name)
        cycles.append([(stuck[member], sorted(blocking[member])) for member in members])
    return cycles


def outlasts_revocation(cycle: Cycle, locks: Mapping[str, LockState]) -> bool:
    """Return whether a hold of a cycle is being revoked, while all its holds remain and all its locks have waiters."""
    holders = {(name, holder.token): holder for name, state in locks.items() for holder in state.view.holders}
    blocking = [hold for wait, names in cycle for hold in wait.holds if hold[0] in names]
    return (
        all(wait.name in locks and locks[wait.name].view.waiters for wait, _ in cycle)
        and all(hold in holders for hold in blocking)
        and any(holders[hold].leaving for hold in blocking)
    )


def _lasting_blockers(
    waits: Mapping[int, Wait], requests: Mapping[int, _Request], locks: Mapping[str, LockState]
) -> dict[_Request, list[tuple[str, int]]]:
    """Return the blockers of each request that stays blocked when all waits that can end have ended.

    A wait that ends frees its holds, so only the requests that those holds could block are checked again.
    """
    related_names, stuck_holds = _RelatedNames(locks), _stuck_holds(waits.values(), locks)
    waits_by_request: defaultdict[_Request, list[int]] = defaultdict(list)
    for wait_id, request in requests.items():
        waits_by_request[request].append(wait_id)
    affected: defaultdict[str, list[_Request]] = defaultdict(list)
    for request in waits_by_request:
        for name in related_names.for_request(request):
            affected[name].append(request)
    blockers: dict[_Request, list[tuple[str, int]]] = {}
    unchecked = set(waits_by_request)
    while unchecked:
        ended: set[int] = set()
        for request in unchecked:
            blockers[request] = _blockers(request, related_names.for_request(request), locks, stuck_holds)
            if not blockers[request]:
                del blockers[request]
                ended.update(waits_by_request[request])
        freed = {name for wait_id in ended for name, _ in waits[wait_id].holds if name in locks}
        for name in freed:
            holds = (
                (holder, [other for other in others if other not in ended]) for holder, others in stuck_holds[name]
            )
            stuck_holds[name] = [(holder, others) for holder, others in holds if others]
        unchecked = {request for name in freed for request in affected[name] if request in blockers}
    return blockers


_StuckHolds = dict[str, list[tuple[HolderView, list[int]]]]
"""The holds that cannot be released, by lock name, each with the ids of the waits that prevent its release."""


def _stuck_holds(waits: Iterable[Wait], locks: Mapping[str, LockState]) -> _StuckHolds:
    """Return each lock's holders that are themselves waiting, with the ids of their waits.

    Revoked (``leaving``) holds are omitted, because they end without their holder's help.
    """
    waits_by_hold: defaultdict[tuple[str, int], list[int]] = defaultdict(list)
    for wait in waits:
        for hold in wait.holds:
            waits_by_hold[hold].append(wait.id)
    return {
        name: [
            (holder, waits_by_hold[name, holder.token])
            for holder in state.view.holders
            if not holder.leaving and (name, holder.token) in waits_by_hold
        ]
        for name, state in locks.items()
    }


def _blockers(
    request: _Request, names: list[str], locks: Mapping[str, LockState], stuck_holds: _StuckHolds
) -> list[tuple[str, int]]:
    """Return the lock name and the wait's id for each hold that blocks ``request`` while its own holder waits."""
    state, mode = locks[request.name], _TREE_MODES.get(request.mode, request.mode)
    blockers = []
    for name in names:
        holds = [(holder, waits) for holder, waits in stuck_holds[name] if name == request.name or holder.tree]
        holders = [holder for holder, _ in holds]
        is_blocked = not _is_grantable(mode, request.permits, holders, state.view.capacity)
        if name == request.name and state.first_waiter is not None:
            is_blocked |= not _is_grantable(
                state.first_waiter.mode, state.first_waiter.permits, holders, state.view.capacity
            )
        if is_blocked:
            blockers += [(name, other) for _, waits in holds for other in waits]
    return blockers


def _is_grantable(mode: int, permits: int, holders: list[HolderView], capacity: int) -> bool:
    """Return whether a request could be granted beside these holders."""
    if not holders:
        return True
    if mode == Mode.EXCLUSIVE or any(holder.mode != mode for holder in holders):
        return False
    return mode != Mode.PERMITS or permits + sum(holder.permits for holder in holders) <= capacity
