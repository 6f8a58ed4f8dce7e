"""Applying a log always gives the same state: recorded logs of each level must reproduce their recorded digests."""

from __future__ import annotations

import lzma
import os
import subprocess
import sys
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
import pytest

from holdfast.protocol.frames import QuotaShare
from holdfast.protocol.levels import COORDINATING, NEWEST, OLDEST
from holdfast.protocol.messages import decode_meta
from holdfast_shard.machine import Genesis, LockMachine, MetaMachine

LOGS = Path(__file__).with_name("logs")
RELEASED = range(OLDEST, COORDINATING + 1)
"""The levels that a release has shipped. A later one may still change, so its logs are not kept."""


def read(path: Path) -> dict[str, Any]:
    with lzma.open(path) as file:
        found: dict[str, Any] = msgspec.msgpack.decode(file.read(), strict=False)
    return found


def born(kind: str, genesis: Any) -> LockMachine | MetaMachine:
    """Create a state machine at level 1, where every recorded log starts."""
    if kind == "meta":
        return MetaMachine(decode_meta(genesis), 1)
    cluster, group, slots, quota_shares = genesis
    return LockMachine(Genesis(cluster, group, tuple(slots), tuple(QuotaShare(*each) for each in quota_shares), 1))


@pytest.mark.parametrize("kind", ["locks", "meta"])
@pytest.mark.parametrize("level", RELEASED)
def test_recorded_logs_reproduce_recorded_digests(kind: str, level: int) -> None:
    replay(LOGS / f"level-{level}.xz", kind, level)


@pytest.mark.long
def test_logs_of_the_newest_level_have_the_same_digests_in_another_interpreter(tmp_path: Path) -> None:
    """The other interpreter has a different hash seed. In CI it is also another Python version: see ``make
    digests``."""
    python, path = os.environ.get("HOLDFAST_TEST_OTHER_PYTHON") or sys.executable, tmp_path / "logs.xz"
    command = [python, "-m", "tests.system.released.record", str(NEWEST), path]
    subprocess.run(command, cwd=LOGS.parents[3], env={**os.environ, "PYTHONHASHSEED": "random"}, check=True)
    for kind in ("locks", "meta"):
        replay(path, kind, NEWEST)


def replay(path: Path, kind: str, level: int) -> None:
    for number, known in enumerate(read(path)[kind]):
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
