"""A log that was applied once is applied alike for ever: recorded logs of each level, and the digests they had."""

from __future__ import annotations

import lzma
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
import pytest

from holdfast.protocol.frames import QuotaShare
from holdfast.protocol.levels import COORDINATING, OLDEST
from holdfast.protocol.messages import decode_meta
from holdfast_shard.machine import Genesis, LockMachine, MetaMachine

LOGS = Path(__file__).with_name("logs")


def read(level: int) -> dict[str, Any]:
    with lzma.open(LOGS / f"level-{level}.xz") as file:
        found: dict[str, Any] = msgspec.msgpack.decode(file.read(), strict=False)
    return found


def born(kind: str, genesis: Any) -> LockMachine | MetaMachine:
    """Every recorded log begins at level 1."""
    if kind == "meta":
        return MetaMachine(decode_meta(genesis), 1)
    cluster, group, slots, quota_shares = genesis
    return LockMachine(Genesis(cluster, group, tuple(slots), tuple(QuotaShare(*each) for each in quota_shares), 1))


@pytest.mark.parametrize("kind", ["locks", "meta"])
@pytest.mark.parametrize("level", range(OLDEST, COORDINATING + 1))  # level 5 is recorded at its release
def test_recorded_logs_have_the_digests_that_they_had(kind: str, level: int) -> None:
    for number, known in enumerate(read(level)[kind]):
        machine, restored = born(kind, known["genesis"]), born(kind, known["genesis"])
        half = known["log"][len(known["log"]) // 2][0]
        for index, term, payload in known["log"]:
            machine.apply(index, term, payload)
            if index > half:
                restored.apply(index, term, payload)
            elif index == half:
                restored.restore(list(machine.export()))
            digest = known["digests"].get(index, machine.digest)
            assert machine.digest == digest, f"{kind} {number}: another digest by index {index}"
        assert machine.level == level
        assert (machine.digest, machine.rows_digest()) == (known["last"], known["rows"]), f"{kind} {number}"
        assert (restored.digest, restored.rows_digest()) == (known["last"], known["rows"]), f"{kind} {number}, restored"
        assert sha256(b"".join(machine.export())).digest() == known["snapshot"], f"{kind} {number}: another snapshot"
