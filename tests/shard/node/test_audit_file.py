"""``audit.jsonl`` has every record that was applied, each once, whatever was cut off its end."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from holdfast.protocol.changes import AuditRecord
from holdfast.protocol.levels import NEWEST
from holdfast.protocol.limits import AUDIT_TAIL_MAX
from holdfast_shard.machine.audit import Audit
from holdfast_shard.node.meta_group import AUDIT_FILE, TAIL_BYTES, AuditFile
from holdfast_shard.raft.disk import RealDisk


def audit_of(count: int, target: str = "a") -> Audit:
    audit = Audit(NEWEST)
    for at in range(count):
        record = AuditRecord(0, at, 0, "operator", "key", "first", "10.0.0.1:5", "note", 1, target, {}, {"a": at})
        audit.append(record)
    return audit


def lines(directory: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (directory / AUDIT_FILE).read_text().splitlines()]


def followed(directory: Path, audit: Audit) -> list[int]:
    """As a node does that starts, applies this, and stops."""
    file = AuditFile(RealDisk(directory))
    file.follow(audit)
    file.follow(audit)
    return [line["seq"] for line in lines(directory)]


def test_each_record_is_there_once_over_restarts(tmp_path: Path) -> None:
    assert followed(tmp_path, audit_of(3)) == [1, 2, 3]
    assert followed(tmp_path, audit_of(3)) == [1, 2, 3]
    assert followed(tmp_path, audit_of(5)) == [1, 2, 3, 4, 5]
    assert lines(tmp_path)[4] == {
        "seq": 5, "when_ms": 4, "actor": {"tenant": "operator", "key": "key", "key_name": "first"},
        "address": "10.0.0.1:5", "action": "note", "target": "a", "before": {}, "after": {"a": 4},
    }  # fmt: skip


def test_a_renamed_file_is_followed_by_a_new_one(tmp_path: Path) -> None:
    file = AuditFile(RealDisk(tmp_path))
    file.follow(audit_of(2))
    (tmp_path / AUDIT_FILE).rename(tmp_path / f"{AUDIT_FILE}.1")
    file.follow(audit_of(3))
    assert [line["seq"] for line in lines(tmp_path)] == [3]
    (tmp_path / AUDIT_FILE).rename(tmp_path / f"{AUDIT_FILE}-20260801")
    (tmp_path / f"{AUDIT_FILE}.2.gz").write_bytes(b"\x1f\x8b\n")
    assert followed(tmp_path, audit_of(5)) == [4, 5], "also if the node was started meanwhile"


def test_nothing_to_write_makes_no_file(tmp_path: Path) -> None:
    AuditFile(RealDisk(tmp_path)).follow(Audit(NEWEST))
    assert not (tmp_path / AUDIT_FILE).exists()


@pytest.mark.parametrize("cut", [1, 20, 200, 10_000])
def test_what_a_crash_cut_off_is_written_again(tmp_path: Path, cut: int) -> None:
    followed(tmp_path, audit_of(5))
    path = tmp_path / AUDIT_FILE
    path.write_bytes(path.read_bytes()[: -min(cut, path.stat().st_size)])
    assert followed(tmp_path, audit_of(6)) == [1, 2, 3, 4, 5, 6]


def test_a_tail_that_is_no_line_is_cut(tmp_path: Path) -> None:
    followed(tmp_path, audit_of(2))
    with (tmp_path / AUDIT_FILE).open("ab") as file:
        file.write(b"\0" * 100 + b"\n" + b'{"seq": "x"}\n' + b"\xff")
    assert followed(tmp_path, audit_of(3)) == [1, 2, 3]


def test_a_long_file_is_read_from_its_end_alone(tmp_path: Path) -> None:
    count = 2 * TAIL_BYTES // 1_000
    assert followed(tmp_path, audit_of(count, "t" * 1_000)) == list(range(1, count + 1))
    assert followed(tmp_path, audit_of(count + 1, "t" * 1_000)) == list(range(1, count + 2))


def test_what_the_state_has_forgotten_is_said_to_be_missing(tmp_path: Path) -> None:
    followed(tmp_path, audit_of(2))
    seqs = followed(tmp_path, audit_of(AUDIT_TAIL_MAX + 10))
    assert seqs[:4] == [1, 2, 10, 11]
    assert lines(tmp_path)[2] == {"seq": 10, "missing": [3, 10]}
    assert seqs[-1] == AUDIT_TAIL_MAX + 10


def test_what_is_missing_in_between_is_said(tmp_path: Path) -> None:
    """One tenant did so much that its own first records are gone, those of others are there."""
    audit = Audit(NEWEST)
    for at in range(AUDIT_TAIL_MAX + 4):
        tenant = 2 if at == 1 else 1
        audit.append(AuditRecord(0, at, tenant, "", "", "", "", "note", tenant, "", {}, {}))
    assert followed(tmp_path, audit)[:4] == [1, 2, 4, 5]
    assert [line.get("missing") for line in lines(tmp_path)[:4]] == [[1, 1], None, [3, 4], None]
