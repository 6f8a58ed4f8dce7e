"""Drive lock machines through the steps of moves, as the controller would."""

from __future__ import annotations

from dataclasses import replace
from itertools import count, islice

from holdfast_common.protocol.batches import internal_request
from holdfast_common.protocol.frames import FOLLOWS_SLOT_TABLE, Kind, Options, Status, decode_answer_list, encode
from holdfast_common.protocol.names import slot_of
from holdfast_shard.machine import Control, LockMachine, build_entry
from holdfast_shard.machine.move_records import ExportSlots, MoveResult
from tests.shard.machine.driver import GENESIS, Client, Cluster

NAME = "{t}/a"
SLOT = slot_of(1, NAME)


def request(step) -> bytes:
    return internal_request(Kind.MOVE, [Options(change=step if isinstance(step, bytes) else encode(step))])


class Group(Cluster):
    def __init__(self, **genesis) -> None:
        super().__init__(LockMachine(replace(GENESIS, **genesis)))
        self.one, self.two = self.client(), self.client()

    def step(self, step) -> Status:
        return Status(decode_answer_list(self.entry(request(step)).answers[0])[0].statuses[0])

    def export(self, move: int = 1, slots=(SLOT,), **fields) -> MoveResult:
        assert self.step(ExportSlots(move, slots, **fields)) == Status.OK
        return self.machine.move_status().last

    def control(self, level: int = 0, stamp: int = 0) -> None:
        self.append(build_entry(self.term, self.elapsed, [], Control(level, stamp)))

    def claim(self, client: Client | None = None, prefix: str = "{t}/", token: int = FOLLOWS_SLOT_TABLE, **fields):
        return (client or self.two).op(Kind.CLAIM, prefix, token=token, ttl=60_000, **fields)


def neighbours(name: str, number: int, tenant: int = 1) -> list[str]:
    """Return other names of a tenant in the slot that ``name`` has for the first tenant."""
    slot = slot_of(1, name)
    return list(islice((each for at in count() if slot_of(tenant, each := f"jobs/n{at}") == slot), number))
