"""An in-process service in which a test moves slots step by step, in place of the controller."""

from __future__ import annotations

from unittest.mock import Mock

from holdfast_common.protocol.batches import internal_request
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, Options, encode
from holdfast_common.protocol.limits import MOVE_PAUSE_MS_MAX, SLOTS
from holdfast_common.protocol.messages import Msg, Refusal, SlotTable
from holdfast_common.protocol.names import slot_of
from holdfast_shard.machine.move_records import ExportNames, ExportSlots, PauseSlots
from tests.sdk.service import TENANT, Leader, Service

NEW = 3
"""The group that starts without slots."""


def move_request(step: bytes) -> bytes:
    return internal_request(Kind.MOVE, [Options(change=step)])


def owner_of(table: SlotTable, slot: int) -> int:
    return int.from_bytes(table.groups[2 * slot : 2 * slot + 2], "little")


def with_owner(table: SlotTable, name: str, group: int) -> SlotTable:
    """Return the next version of the table, in which the slot of ``name`` belongs to ``group``."""
    moved = slot_of(TENANT, name)
    owners = (group if slot == moved else owner_of(table, slot) for slot in range(SLOTS))
    return SlotTable(table.version + 1, b"".join(owner.to_bytes(2, "little") for owner in owners), table.splits)


def export_step(move: int, name: str, source: int, target: int) -> bytes:
    """Return the step in which a group gives up what is quiet in the slot of ``name``."""
    return encode(ExportNames(move, (slot_of(TENANT, name),), source, target))


class MovingService(Service):
    def __init__(self) -> None:
        super().__init__()
        self.leaders[NEW] = Leader(NEW, self.leaders[1].clock_ms)
        self._move = 1

    def pause(self, name: str) -> None:
        self._step(self._source_of(name), encode(PauseSlots(self._move, (slot_of(TENANT, name),), MOVE_PAUSE_MS_MAX)))

    def hand_over(self, name: str, group: int) -> None:
        """Export the slot of ``name`` and import it in ``group``. Clients still have the old table."""
        source, slots = self._source_of(name), (slot_of(TENANT, name),)
        self._step(source, encode(ExportSlots(self._move, slots)))
        last = source.machine.move_status().last
        assert last.slots == slots, f"the slot has stayed: {last.stayed}"
        self._step(self.leaders[group], source.machine.exported)
        self._move += 1
        self.table = with_owner(self.table, name, group)

    def announce_table(self) -> None:
        for connection in self.welcomed:
            self._send(connection, Msg.TABLE, 0, 0, encode(self.table))

    def move(self, name: str, group: int) -> None:
        self.hand_over(name, group)
        self.announce_table()

    def count(self, group: int, kind: Kind) -> int:
        return sum(operation[:2] == (group, kind) for operation in self.operations)

    def _source_of(self, name: str) -> Leader:
        return self.leaders[owner_of(self.table, slot_of(TENANT, name))]

    def _step(self, leader: Leader, step: bytes) -> None:
        self._settle(leader, leader.apply(move_request(step)).events)


class SplittingService(MovingService):
    """A service whose slots leave their busy names behind."""

    def __init__(self) -> None:
        super().__init__()
        self.table = SlotTable(self.table.version + 1, self.table.groups, splits=True)

    def export(self, name: str, source: int, target: int) -> None:
        self._step(self.leaders[source], export_step(self._move, name, source, target))
        last = self.leaders[source].machine.move_status().last
        assert last.slots, f"nothing has left: {last.stayed}"
        self._move += 1

    def hand_over(self, name: str, group: int) -> None:
        self.follow(name, self._source_of(name).group, group)
        self.table = with_owner(self.table, name, group)

    def follow(self, name: str, source: int, target: int) -> None:
        """Move the quiet names in the slot of ``name`` without a change of the table."""
        self.export(name, source, target)
        self.import_from(source, target)

    def import_from(self, source: int, target: int) -> None:
        self._step(self.leaders[target], self.leaders[source].machine.exported)

    def take_down(self, group: int) -> None:
        """Make the router refuse all requests for a group, and its leader notify no watcher."""
        self.refuse = lambda asked, kinds: Refusal(Code.UNAVAILABLE, "no leader") if asked == group else None
        self.leaders[group].watches = Mock(take_notices=lambda *_: [])
