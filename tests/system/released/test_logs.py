"""Applying a log always gives the same state: recorded logs of each level must reproduce their recorded digests."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, get_args

import pytest

from holdfast.protocol.changes import Action, CreatePool, decode_change
from holdfast.protocol.frames import (
    FIRST_READ_KIND,
    Kind,
    Options,
    Status,
    decode_answer_list,
    decode_stamped_with_caller,
)
from holdfast.protocol.levels import HARDENED_LEVEL, NEWEST, OLDEST
from holdfast_shard.machine.base import parse_entry
from holdfast_shard.machine.meta_state.layout import Record, decode_arrangement
from holdfast_shard.machine.meta_state.slot_moves import Move, MoveEnd, decode_move_record
from holdfast_shard.machine.move_records import ImportSlots, MovedJob, MovedRow, MoveStep, decode_move_step

from .record import LOGS
from .replay import LIMITS, limits_set_to, machine_for, read

RELEASED = range(OLDEST, HARDENED_LEVEL + 1)
"""The levels that a release has shipped. A later one may still change, so its logs are not kept."""
CASES = LOGS / "level-5-cases.xz"
META_KINDS = {Kind.ANNOUNCE, Kind.CHANGE, Kind.REPORT, Kind.METER, Kind.ARRANGE, Kind.JOIN}


@pytest.mark.parametrize("kind", ["locks", "meta"])
@pytest.mark.parametrize("level", RELEASED)
def test_recorded_logs_reproduce_recorded_digests(kind: str, level: int) -> None:
    replay(LOGS / f"level-{level}.xz", kind, level)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["locks", "meta"])
def test_recorded_cases_of_level_5_reproduce_recorded_digests(kind: str) -> None:
    replay(CASES, kind, HARDENED_LEVEL)


def test_limits_that_decide_what_an_entry_does_have_their_released_values() -> None:
    """The recorded logs lower some of these limits, and are too short to reach most others."""
    released = dict(map(str.split, Path(__file__).with_name("limits_5.txt").read_text().splitlines()))
    assert {name: str(resolve_name(name)) for name in released} == released
    assert LIMITS.keys() <= {name.partition(":")[2] for name in released}


@pytest.mark.long
def test_every_operation_succeeds_in_a_recorded_log_of_level_5() -> None:
    writes = {kind for kind in Kind if kind < FIRST_READ_KIND}
    expected = {
        "locks": {*(writes - META_KINDS), *get_args(MoveStep), *get_args(MovedRow)} - {Kind.COUNT, MovedJob},
        "meta": {*META_KINDS, Kind.MOVE, *get_args(Action), *get_args(Record), Move, MoveEnd} - {CreatePool},
    }
    logs = [read(LOGS / "level-5.xz"), read(CASES)]
    for kind, operations in expected.items():
        assert {each for file in logs for known in file[kind] for each in successes(kind, known)} == operations


def successes(kind: str, known: dict[str, Any]) -> Iterator[object]:
    """Yield the kind of each operation that succeeds at level 5, and the types of the records that it carries."""
    machine = machine_for(kind, known)
    with limits_set_to(known.get("limits", {})):
        for index, term, payload in known["log"]:
            answers = machine.apply(index, term, payload).answers
            if machine.level < HARDENED_LEVEL or not answers:
                continue
            for request, encoded in zip(parse_entry(payload)[2], answers, strict=True):
                for at, answered in enumerate(decode_answer_list(encoded)):
                    batch = decode_stamped_with_caller(request)[at].batch
                    for position, status in enumerate(answered.statuses):
                        if status == Status.OK:
                            operation = Kind(batch.kinds[position])
                            yield operation
                            yield from map(type, records_in(kind, operation, batch.options.get(position)))


def records_in(kind: str, operation: Kind, options: Options) -> list[object]:
    if operation == Kind.CHANGE:
        return [decode_change(options.change).action]
    if operation == Kind.ARRANGE:
        return list(decode_arrangement(options.change).records)
    if operation != Kind.MOVE:
        return []
    step = decode_move_record(options.change) if kind == "meta" else decode_move_step(options.change)
    return [step, *step.rows] if isinstance(step, ImportSlots) else [step]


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
        with limits_set_to(known.get("limits", {})):
            compare(known, kind, level, f"{kind} {number} {known.get('test', '')}")


def compare(known: dict[str, Any], kind: str, level: int, name: str) -> None:
    machine, restored = machine_for(kind, known), machine_for(kind, known)
    half = len(known["log"]) // 2
    for at, (index, term, payload) in enumerate(known["log"]):
        machine.apply(index, term, payload)
        if at > half:
            restored.apply(index, term, payload)
        elif at == half:
            restored.restore(list(machine.export()))
        assert machine.digest == known["digests"].get(index, machine.digest), f"{name}: another digest by index {index}"
    assert machine.level == level
    assert (machine.digest, machine.rows_digest()) == (known["last"], known["rows"]), name
    assert (restored.digest, restored.rows_digest()) == (known["last"], known["rows"]), f"{name}, restored"
    assert sha256(b"".join(machine.export())).digest() == known["snapshot"], f"{name}: another snapshot"
