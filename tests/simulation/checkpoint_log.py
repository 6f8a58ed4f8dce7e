"""Follows each name's checkpoint through the saves that the logs have accepted, in whichever group.

- A group accepts a save only from a hold of the name, and refuses none of a live hold as not held.
- An acknowledged save has taken effect, and a rejected one never does.
- No save takes effect after a later one, even if its outcome was unknown.
- After every entry, the name's row has the last accepted save. So nothing else changes or loses a checkpoint.
- A read returns the save that was the last when it began, or a later one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from holdfast_common.protocol.frames import CHECKPOINT, Kind, Status
from holdfast_common.protocol.levels import CHECKPOINTS_LEVEL

if TYPE_CHECKING:
    import holdfast
    from holdfast_shard.machine import LockMachine
    from holdfast_shard.machine.table.rows import Lock
    from tests.simulation.entries import Operation, Place
    from tests.simulation.watch import Watch

FENCED = "only the holder changes a checkpoint"
IN_ORDER = "no save takes effect after a later one"
KEPT = "an acknowledged save is kept"
FRESH = "a read sees the last acknowledged save"
HONEST = "errors are honest"


class Version(NamedTuple):
    data: bytes = b""
    token: int = 0


NO_CHECKPOINT = Version()


@dataclass(slots=True)
class Save:
    """One call that saves. Its data is unique, unless it is empty."""

    name: str
    token: int
    data: bytes
    user: str
    """The user of the token. Each user's saves are in the order of their calls."""
    number: int
    began: float
    acknowledged: float = inf
    is_rejected: bool = False
    has_effect: bool = False
    """Whether it has certainly taken effect."""
    may_have_effect: bool = False
    """Whether a log has accepted a save with its token and data since it began."""
    has_met_old_level: bool = False

    def precedes(self, other: Save) -> bool:
        if self.token != other.token:
            return self.token < other.token
        return self.number < other.number if self.user == other.user else self.acknowledged < other.began


def version_in(lock: Lock | None) -> Version:
    mark = None if lock is None else lock.mark(CHECKPOINT)
    return NO_CHECKPOINT if mark is None else Version(mark.data, mark.value)


def reported_version(info: holdfast.LockInfo) -> Version:
    return NO_CHECKPOINT if info.checkpoint is None else Version(info.checkpoint.data, info.checkpoint.token)


class CheckpointLog:
    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._world = watch.world
        self._saves: dict[str, list[Save]] = {}
        self._versions: defaultdict[str, list[Version]] = defaultdict(lambda: [NO_CHECKPOINT])
        self._accepted: set[tuple[int, Place]] = set()
        self._levels: dict[int, int] = {}
        """The level of each group before its next entry."""

    def latest(self) -> dict[str, Version]:
        """Return the checkpoint of each name that a client has tried to save."""
        return {name: self._versions[name][-1] for name in self._saves}

    # What clients do.

    def begin_save(self, name: str, token: int, user: str, *, is_empty: bool = False) -> Save:
        self._watch.call()
        saves = self._saves.setdefault(name, [])
        data = b"" if is_empty else f"save {len(saves)}".encode()
        saves.append(Save(name, token, data, user, len(saves), self._world.now))
        self._world.note(f"{user} saves {data!r} in {name} with token {token}")
        return saves[-1]

    def acknowledged(self, save: Save) -> None:
        save.acknowledged, save.has_effect = self._world.now, True
        self._world.count("state: checkpoint saved" if save.data else "state: checkpoint deleted")
        if not save.may_have_effect:
            self._watch.violate(KEPT, f"no log has accepted {save}")

    def rejected(self, save: Save) -> None:
        """Record that the caller was told that the save had no effect."""
        save.is_rejected = True
        if save.has_effect:
            self._watch.violate(HONEST, f"{save} has taken effect")

    def begin_read(self, name: str) -> int:
        """Return the position of the oldest version that a read may return if it begins now."""
        return len(self._versions[name]) - 1

    def check_read(self, name: str, since: int, data: bytes, token: int | None = None) -> None:
        versions = self._versions[name][since:]
        if not any(data == each.data and token in (None, each.token) for each in versions):
            self._watch.violate(FRESH, f"{name} was read as {data!r} of token {token}, but has since been {versions}")

    def check_state(self, since: int, info: holdfast.LockInfo) -> None:
        self.check_read(info.name, since, *reported_version(info))
        if info.checkpoint is not None and info.checkpoint.restored:
            self._watch.violate(FRESH, f"{info.name} has {info.checkpoint} without a restore")

    def check_load(self, name: str, since: int, data: bytes, holder: int) -> None:
        """Check the data that the holder with the token ``holder`` has loaded."""
        self.check_read(name, since, data)
        if data and self._versions[name][since].token < holder:
            self._world.count("state: checkpoint of an earlier holder loaded")

    # Entries.

    def check_entry(
        self, machine: LockMachine, group: int, operations: list[Operation], row_of: Callable[[str], Lock | None]
    ) -> None:
        """Check an entry with the tenant's ``operations``, while ``Watch.holds`` still has the holds from before it."""
        is_old = self._levels.get(group, 0) < CHECKPOINTS_LEVEL
        self._levels[group] = machine.level
        for each in operations:
            if each.kind != Kind.MARK or each.lease != CHECKPOINT or each.name not in self._saves:
                continue
            saves = self._saves[each.name]
            matching = [save for save in saves if (save.token, save.data) == (each.token, each.options.metadata)]
            if each.status == Status.OK and (group, each.place) not in self._accepted:
                self._accepted.add((group, each.place))
                self._accept(each, matching)
            elif each.status == Status.INVALID and is_old:
                for save in matching:
                    save.has_met_old_level = True
            elif each.status == Status.NOT_HELD:
                self._check_not_held(machine, each, row_of(each.name))
            elif each.status in _REFUSALS:
                self._world.count(f"state: {_REFUSALS[each.status]}")
        for name in self._saves:
            if self._watch.is_in(name, group) and (found := version_in(row_of(name))) != self._versions[name][-1]:
                self._watch.violate(KEPT, f"{name} has {found} in group {group}, not {self._versions[name][-1]}")

    def _accept(self, done: Operation, matching: list[Save]) -> None:
        watch, name, data = self._watch, done.name, done.options.metadata
        text = f"{data!r} was saved in {name} with token {done.token}"
        if not any(done.token in tokens for tokens in watch.holds.get(name, ())):
            watch.violate(FENCED, f"{text}, but its holds were {watch.holds.get(name)}")
        possible = [save for save in matching if not save.is_rejected]
        effective = [save for save in self._saves[name] if save.has_effect]
        if not possible:
            watch.violate(HONEST, f"{text}, although that was rejected")
        elif all(any(map(save.precedes, effective)) for save in possible):
            watch.violate(IN_ORDER, f"{text}, after {effective[-1]}")
        for save in possible:
            save.may_have_effect = True
            save.has_effect |= bool(data)
        self._versions[name].append(Version(data, done.token) if data else NO_CHECKPOINT)
        if watch.is_straggler(name):
            self._world.count("state: checkpoint of a straggler saved")

    def _check_not_held(self, machine: LockMachine, refused: Operation, lock: Lock | None) -> None:
        self._world.count("state: save of an ended hold refused")
        hold = None if lock is None else lock.find_hold(refused.token)
        if hold is not None and not machine._lock_table.has_ended(hold) and not hold.lease.revoke_reason:
            self._watch.violate(HONEST, f"a save was refused, but {refused.name} is held with token {refused.token}")


_REFUSALS = {
    Status.BUSY: "save with a used number refused",
    Status.CHANGED: "save of a revoked hold refused",
    Status.QUOTA_HELD: "checkpoint refused by a quota",
}
