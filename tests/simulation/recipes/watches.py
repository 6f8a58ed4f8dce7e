"""Compares what watches and lists report with the states that each name has had in the logs, in whichever group.

- A watch reports a name's states in their order, and none from before it began. It may skip some.
- A list reports only states that a name had during the list.
- Neither leaves out a name that was in use throughout. Without a tag, they may miss marks and Redis keys that are
  moving: those that change their group meanwhile, or whose group is not in the client's slot table yet.
- A list with a tag reports no name twice.
- After the faults, every watch has reported the present state of all its names.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

import holdfast
from holdfast_common.protocol.frames import MarkKind, Mode
from holdfast_common.protocol.names import has_tag
from tests.simulation.checkpoint_log import NO_CHECKPOINT, Version, reported_version, version_in
from tests.simulation.entries import row_of
from tests.simulation.plan import Plan, Step
from tests.simulation.recipes.program import Program, Recipe
from tests.simulation.watch import Watch
from tests.simulation.workload import TROUBLE

if TYPE_CHECKING:
    from holdfast_shard.machine import LockMachine

IN_ORDER = "a watch reports true states in their order"
TRUE = "a list reports true states"
COMPLETE = "a name in use is not left out"
ONCE = "a list with a tag reports a name once"
FINAL = "a watch reports the last state"
MARKS = {kind.value: kind.name.lower() for kind in (MarkKind.GATE, MarkKind.OFFER)}
"""The marks that are compared. A window's mark can expire during a run without an entry."""
PAGES = (1, 1, 2, 1000)
"""The size of a list's pages, by the number of its step."""


class State(NamedTuple):
    tokens: frozenset[int] = frozenset()
    marks: frozenset[tuple[str, int]] = frozenset()
    checkpoint: Version = NO_CHECKPOINT


FREE = State()


class _Version(NamedTuple):
    state: State
    group: int
    """The group that serves the name, or 0 if it is in transit or has not been used."""
    is_leased: bool = False
    """Whether it has a holder other than a Redis key, and so cannot move."""


class _Start(NamedTuple):
    """The moment at which a watch or a list began."""

    positions: Counter[str]
    """The position of each name's latest version."""
    groups: frozenset[int]
    """The groups in the client's slot table."""


@dataclass(slots=True)
class _Watcher:
    program: Program
    target: str
    is_prefix: bool
    watching: holdfast.Watching
    positions: Counter[str]
    """The earliest version of each name that the last report can have shown."""
    reported: dict[str, State] = field(default_factory=dict)

    def covers(self, name: str) -> bool:
        return name.startswith(self.target) if self.is_prefix else name == self.target


class Watches(Recipe):
    def __init__(self, watch: Watch, plan: Plan) -> None:
        super().__init__(watch, plan)
        steps = (step for client in plan.clients for worker in client.workers for step in worker)
        self._targets = tuple({step.name for step in steps if step.recipe == "watches"})
        self._versions: defaultdict[str, list[_Version]] = defaultdict(lambda: [_Version(FREE, 0)])
        self._watchers: list[_Watcher] = []
        watch.on_entry.append(self._record)

    def _record(self, machine: LockMachine, group: int, index: int) -> None:
        for name in self.watch.holds:
            if name.startswith(self._targets) and self.watch.group_of(name) == group:
                versions, is_here = self._versions[name], self.watch.is_in(name, group)
                version = _version_in(machine, group, name) if is_here else _Version(versions[-1].state, 0)
                if version != versions[-1]:
                    versions.append(version)

    def _now(self, program: Program) -> _Start:
        core = program.client._transport.core
        groups = frozenset(group.number for group in core.all_groups()) if core.ready else frozenset()
        return _Start(Counter({name: len(versions) - 1 for name, versions in self._versions.items()}), groups)

    def _find(self, rule: str, who: str, info: holdfast.LockInfo, first: int) -> int:
        """Return the position of the reported state among the name's versions from ``first`` on."""
        state, versions = _reported_state(info), self._versions[info.name]
        self.world.note(f"{who} sees {info.name} as {state}")
        if info.checkpoint is not None:
            self.reached("checkpoint listed" if rule == TRUE else "checkpoint watched")
        for position in range(first, len(versions)):
            if versions[position].state == state:
                return position
        self.watch.violate(rule, f"{who} saw {info.name} as {state}, but it has since been {versions[first:]}")
        return first

    def _check_complete(self, who: str, prefix: str, began: _Start, reported: Collection[str]) -> None:
        for name in sorted(began.positions):
            if name.startswith(prefix) and name not in reported:
                versions = self._versions[name][began.positions[name] :]
                group = versions[0].group
                is_moving = any(each.group != group for each in versions) or group not in began.groups
                may_be_missed = is_moving and not has_tag(prefix) and not all(each.is_leased for each in versions)
                if all(each.state != FREE for each in versions) and not may_be_missed:
                    self.watch.violate(COMPLETE, f"{who} has not seen {name} under {prefix}, which was {versions}")

    def _note_straggler(self, name: str, what: str) -> None:
        if self.watch.is_straggler(name):
            self.reached(f"straggler {what}")

    async def list_prefix(self, program: Program, step: Step) -> None:
        began, listed = self._now(program), set[str]()
        async for info in program.client.list(step.name, page=PAGES[step.number]):
            self._find(TRUE, program.who, info, began.positions[info.name])
            if info.name in listed and has_tag(step.name):
                self.watch.violate(ONCE, f"{program.who} has seen {info.name} twice")
            listed.add(info.name)
            self._note_straggler(info.name, "listed by its tag" if has_tag(step.name) else "listed by a prefix")
        self._check_complete(program.who, step.name, began, listed)

    async def watch_name(self, program: Program, step: Step) -> None:
        self._start(program, step.name, program.client.watch(step.name), is_prefix=False)

    async def watch_prefix(self, program: Program, step: Step) -> None:
        self._start(program, step.name, program.client.watch(prefix=step.name), is_prefix=True)

    def _start(self, program: Program, target: str, watching: holdfast.Watching, *, is_prefix: bool) -> None:
        began = self._now(program)
        watcher = _Watcher(program, target, is_prefix, watching, began.positions.copy())
        self._watchers.append(watcher)
        program.process.spawn(self._follow(watcher, began), "watcher")

    async def _follow(self, watcher: _Watcher, began: _Start) -> None:
        who, is_complete = watcher.program.who, False
        kind = "name" if not watcher.is_prefix else "tag" if has_tag(watcher.target) else "prefix"
        try:
            async for info in watcher.watching:
                name, before = info.name, watcher.positions[info.name]
                position = watcher.positions[name] = self._find(IN_ORDER, who, info, before)
                watcher.reported[name] = _reported_state(info)
                self._note_straggler(name, f"watched by its {kind}")
                if len({each.group for each in self._versions[name][before : position + 1]} - {0}) > 1:
                    self.reached(f"{kind} watch followed a move")
                if watcher.is_prefix and not is_complete and (is_complete := watcher.watching.is_complete):
                    self._check_complete(who, watcher.target, began, watcher.reported)
        except (*TROUBLE, holdfast.ClientClosed) as error:
            self.world.note(f"the watch of {who} ends with {error!r}")
        self._watchers.remove(watcher)

    def _outdated(self) -> list[str]:
        return [
            f"{watcher.program.who} sees {name} as {watcher.reported.get(name, FREE)}, not as {versions[-1]}"
            for watcher in self._watchers
            for name, versions in self._versions.items()
            if watcher.program.is_running and watcher.covers(name)
            if watcher.reported.get(name, FREE) != versions[-1].state
        ]

    async def when_calm(self, program: Program) -> None:
        await self.expect(lambda: not self._outdated(), FINAL, lambda: self._outdated()[0])
        for watcher in self._watchers:  # A restored cluster has other logs.
            if watcher.program.is_running:
                watcher.program.process.spawn(watcher.watching.aclose(), "end of a watch")


def _version_in(machine: LockMachine, group: int, name: str) -> _Version:
    lock = row_of(machine, name)
    if lock is None:
        return _Version(FREE, group)
    holds = [hold for hold in lock.holders if hold.mode != Mode.CACHE and not machine._lock_table.has_ended(hold)]
    marks = ((MARKS[mark.kind], mark.value) for mark in (lock.all_marks() if lock.marks else ()) if mark.kind in MARKS)
    state = State(frozenset(hold.token for hold in holds), frozenset(marks), version_in(lock))
    return _Version(state, group, any(not hold.key_type for hold in holds))


def _reported_state(info: holdfast.LockInfo) -> State:
    marks = ((mark.kind, mark.value) for mark in info.marks if mark.kind in MARKS.values())
    return State(frozenset(holder.token for holder in info.holders), frozenset(marks), reported_version(info))
