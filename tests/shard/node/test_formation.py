"""Tests for forming a cluster, rejecting foreign or damaged data directories, and replacing a lost disk."""

from __future__ import annotations

import base64
import errno
import json
import os
import stat
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.security.api_keys import is_secret_of, split_key
from holdfast_common.servers.formation import FormationError
from holdfast_shard.formation import (
    CATCHING_UP_MARKER_FILE,
    FORMATION_FILE,
    IDENTITY_FILE,
    JOURNAL_MARKER_FILE,
    Formation,
    load_directory,
    new_formation,
    note_caught_up,
    note_journal,
    place_slots,
    read_formation,
    require_journal,
    unpack_slots,
    write_directory,
    write_formation,
)
from holdfast_shard.raft.disk import Disk, RealDisk
from holdfast_shard.raft.disk_errors import DiskFull
from tests.support.replacement import replace_node

ADDRESSES = ["127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103"]


def formed(tmp_path: Path, groups: int = 2) -> tuple[Formation, list[Path]]:
    formation, *_ = new_formation(ADDRESSES, groups, 3, 0)
    paths = [tmp_path / f"node-{record.node}" for record in formation.nodes]
    for record, path in zip(formation.nodes, paths, strict=True):
        write_directory(formation, record.node, path)
    return formation, paths


def test_each_directory_stores_formation_and_node_identity(tmp_path: Path) -> None:
    formation, paths = formed(tmp_path)
    for number, path in enumerate(paths, start=1):
        loaded, record = load_directory(RealDisk(path))
        assert loaded == formation
        assert record.node == number
        assert (path / FORMATION_FILE).stat().st_mode & 0o077 == 0


def test_initial_api_keys_are_stored_only_as_salted_hashes() -> None:
    formation, api_key, operator_key = new_formation(ADDRESSES, 2, 3, 1_234)
    operator, tenant = formation.tenants
    assert (operator.number, operator.id, tenant.number, tenant.id) == (0, "operator", 1, "default")
    for owner, text in ((tenant, api_key), (operator, operator_key)):
        (key,) = owner.keys
        parts = split_key(text)
        assert parts is not None
        assert (key.id, key.role, key.created_ms) == (parts[0], "admin", 1_234)
        assert is_secret_of(key, parts[1])
        assert parts[1] not in str(formation)
    assert tenant.keys[0].salt != operator.keys[0].salt


def test_new_formation_gives_groups_similar_slot_counts() -> None:
    formation, *_ = new_formation(ADDRESSES, 4, 3, 0)
    table = unpack_slots(formation.slots)
    for group in range(1, 5):
        assert 0.7 < table.count(group) / (SLOTS / 4) < 1.3


@pytest.mark.parametrize("groups", [1, 2, 3, 5, 16, 60])
def test_slot_counts_of_groups_differ_by_at_most_one(groups: int) -> None:
    owned = Counter(place_slots(range(1, groups + 1)))
    assert len(owned) == groups
    assert max(owned.values()) - min(owned.values()) <= 1


@pytest.mark.parametrize("groups", [4, 16])
def test_adding_a_group_moves_only_slightly_more_slots_than_its_share(groups: int) -> None:
    before, after = place_slots(range(1, groups + 1)), place_slots(range(1, groups + 2))
    moved = sum(old != new for old, new in zip(before, after, strict=True))
    assert moved < 1.25 * SLOTS / (groups + 1)


def test_replicas_are_spread_evenly_over_nodes() -> None:
    formation, *_ = new_formation([f"127.0.0.1:{port}" for port in range(7001, 7006)], 5, 3, 0)
    for node in range(1, 6):
        assert sum(1 for group in formation.members_of(node) if group) == 3


@pytest.mark.parametrize(
    ("addresses", "groups", "replicas", "words"),
    [
        (ADDRESSES, 2, 2, "1, 3 or 5"),
        (ADDRESSES, 2, 5, "need at least 5 nodes"),
        (ADDRESSES, 0, 3, "groups must be between 1"),
        ([ADDRESSES[0]] * 3, 2, 3, "different address"),
    ],
)
def test_invalid_cluster_parameters_are_rejected(addresses: list[str], groups: int, replicas: int, words: str) -> None:
    with pytest.raises(FormationError, match=words):
        new_formation(addresses, groups, replicas, 0)


def test_existing_data_directory_is_not_overwritten(tmp_path: Path) -> None:
    formation, paths = formed(tmp_path)
    with pytest.raises(FormationError, match="not empty"):
        write_directory(formation, 1, paths[0])


def test_directory_from_another_cluster_is_rejected(tmp_path: Path) -> None:
    _, paths = formed(tmp_path / "one")
    _, others = formed(tmp_path / "two")
    (paths[0] / IDENTITY_FILE).write_bytes((others[0] / IDENTITY_FILE).read_bytes())
    with pytest.raises(FormationError, match="another cluster"):
        load_directory(RealDisk(paths[0]))


@pytest.mark.parametrize("damage", [b"", b"{", b'{"version": 3}', b"\xff\xfe"])
def test_damaged_formation_file_raises_formation_error(tmp_path: Path, damage: bytes) -> None:
    (tmp_path / FORMATION_FILE).write_bytes(damage)
    with pytest.raises(FormationError, match="not a formation file"):
        read_formation(tmp_path / FORMATION_FILE)


def records(formation: Formation) -> dict[str, Any]:
    decoded: dict[str, Any] = msgspec.to_builtins(formation)
    return decoded


KEY = ["aaaaaaaaaaaa", "first", "admin", "", *(base64.b64encode(bytes(size)).decode() for size in (16, 32)), 0]


def tenant(number: int, *keys: list[object]) -> list[object]:
    return [number, f"t{number}", "", "active", "unlimited", 1, [1] * 9, list(keys), 0, 0, 1]


@pytest.mark.parametrize(
    ("field", "value", "words"),
    [
        ("cluster", "", "no id"),
        ("nodes", [], "list of nodes is empty"),
        ("nodes", [[0, "127.0.0.1:1", "a"]], "must be at least 1"),
        ("nodes", [[1, "127.0.0.1:1", "a"], [1, "127.0.0.1:2", "b"]], "node appears twice"),
        ("nodes", [[1, "127.0.0.1:1", "a"], [2, "127.0.0.1:2", "a"]], "identity appears twice"),
        ("nodes", [[1, "127.0.0.1:1", "a"], [2, "127.0.0.1:1", "b"]], "address appears twice"),
        ("nodes", [[1, "127.0.0.1:1", ""]], "no identity"),
        ("nodes", [[1, "nonsense", "a"]], "not HOST:PORT"),
        ("nodes", [[1, "127.0.0.1:0", "a"]], "1 to 65535"),
        ("nodes", [[1, "127.0.0.1:65536", "a"]], "1 to 65535"),
        ("groups", [[0, [1]], [1, [1, 2, 4]]], "must be existing nodes"),
        ("groups", [[0, [1]], [1, []]], "must be existing nodes"),
        ("groups", [[0, [1]], [1, [1, 1, 2]]], "member of group 1 appears twice"),
        ("groups", [[1, [1]], [2, [1]]], "the meta group"),
        ("groups", [[0, [1]], [1, [1]]], r"lock groups, got groups \[2\]"),
        ("groups", [[0, [1]], [1, [1]], [1, [2]]], "group appears twice"),
        ("groups", [[0, [1]], [1, [1]], [4097, [1]]], "between 0 and 4096"),
        ("slots", "AAAA", "must have 8192 bytes, got 3"),
        ("slots", base64.b64encode(bytes(2 * SLOTS)).decode(), r"lock groups, got groups \[0\]"),
        ("tenants", [tenant(1, KEY)], "operator tenant is missing"),
        ("tenants", [tenant(0)], "has no API key"),
        ("tenants", [tenant(0, KEY), tenant(-1)], "invalid number"),
        ("tenants", [tenant(0, KEY), tenant(0)], "tenant appears twice"),
        ("tenants", [tenant(0, KEY), tenant(1, KEY)], "key appears twice"),
        ("tenants", [tenant(0, [*KEY[:5], "AAAA", 0])], "invalid number or API key"),
        ("tenants", [tenant(0, [*KEY[:4], "AAAA", *KEY[5:]])], "invalid number or API key"),
        ("replaced", {"0": "new"}, "replaced"),
    ],
)
def test_inconsistent_formation_is_rejected(tmp_path: Path, field: str, value: object, words: str) -> None:
    formation, *_ = new_formation(ADDRESSES, 2, 3, 0)
    (tmp_path / FORMATION_FILE).write_bytes(msgspec.json.encode({**records(formation), field: value}))
    with pytest.raises(FormationError, match=words) as caught:
        read_formation(tmp_path / FORMATION_FILE)
    assert "restore it from another node's copy" in str(caught.value)


def test_formation_round_trips_through_file(tmp_path: Path) -> None:
    for nodes, groups, replicas in ((1, 1, 1), (2, 3, 1), (5, 64, 5)):
        formation, *_ = new_formation([f"[::1]:{port}" for port in range(7001, 7001 + nodes)], groups, replicas, 0)
        write_formation(formation, tmp_path / FORMATION_FILE)
        assert read_formation(tmp_path / FORMATION_FILE) == formation


def test_damaged_identity_file_raises_formation_error(tmp_path: Path) -> None:
    _, paths = formed(tmp_path)
    (paths[0] / IDENTITY_FILE).write_bytes(b"\xff\xfe\x00")
    with pytest.raises(FormationError, match="identity: it is not valid UTF-8"):
        load_directory(RealDisk(paths[0]))


def test_directory_with_lost_journal_is_rejected(tmp_path: Path) -> None:
    formation, paths = formed(tmp_path)
    require_journal(RealDisk(paths[0]), formation, 1, has_journal=False)
    note_journal(RealDisk(paths[0]))
    require_journal(RealDisk(paths[0]), formation, 1, has_journal=True)
    with pytest.raises(FormationError, match="lost its journal"):
        require_journal(RealDisk(paths[0]), formation, 1, has_journal=False)
    assert (paths[0] / JOURNAL_MARKER_FILE).exists()


def test_replacing_node_updates_its_identity_and_rejects_old_disk(tmp_path: Path) -> None:
    _, paths = formed(tmp_path)
    lost, survivors, new = paths[1], [paths[0], paths[2]], tmp_path / "new"
    identity = replace_node(2, survivors, new)
    for path in (*survivors, new):
        assert load_directory(RealDisk(path))[0].node(2).identity == identity
    assert (new / CATCHING_UP_MARKER_FILE).exists()
    (lost / FORMATION_FILE).write_bytes((new / FORMATION_FILE).read_bytes())
    with pytest.raises(FormationError, match="was replaced"):
        load_directory(RealDisk(lost))


def test_replacement_directory_is_rejected_if_its_marker_file_is_missing(tmp_path: Path) -> None:
    _, paths = formed(tmp_path)
    new = tmp_path / "new"
    replace_node(2, [paths[0], paths[2]], new)
    formation, record = load_directory(RealDisk(new))
    require_journal(RealDisk(new), formation, 2, has_journal=False)
    mark = new / CATCHING_UP_MARKER_FILE
    mark.rename(aside := tmp_path / "aside")
    for has_journal in (False, True):
        with pytest.raises(FormationError, match="replace this node again"):
            require_journal(RealDisk(new), formation, record.node, has_journal=has_journal)
    require_journal(RealDisk(paths[0]), formation, 1, has_journal=False)
    aside.rename(mark)
    note_journal(RealDisk(new))
    note_caught_up(RealDisk(new))
    assert not mark.exists()
    require_journal(RealDisk(new), formation, 2, has_journal=True)


def test_unsupported_formation_version_is_reported_as_version_error(tmp_path: Path) -> None:
    _, paths = formed(tmp_path)
    for version in (2, 5):
        (paths[0] / FORMATION_FILE).write_text(json.dumps({"version": version, "replaced": []}))
        with pytest.raises(FormationError, match=f"has version {version}; this release reads versions 3 and 4"):
            load_directory(RealDisk(paths[0]))


def test_replacing_a_node_leaves_the_initial_state_of_the_meta_group_unchanged(tmp_path: Path) -> None:
    """Otherwise a replica that starts from a snapshot and one that starts empty would store different identities."""
    formation, paths = formed(tmp_path)
    replace_node(2, [paths[0], paths[2]], tmp_path / "new")
    after, record = load_directory(RealDisk(tmp_path / "new"))
    assert after.meta() == formation.meta()
    assert record.identity != formation.node(2).identity


class Directories:
    """Records the file names in each directory at its last sync. Only these are certain to survive a power loss."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.kept: dict[Path, set[str]] = {}
        fsync = os.fsync

        def remember(fd: int) -> None:
            fsync(fd)
            if stat.S_ISDIR(os.fstat(fd).st_mode):
                path = Path(os.readlink(f"/proc/self/fd/{fd}"))
                self.kept[path] = set(os.listdir(path))

        monkeypatch.setattr(os, "fsync", remember)


def test_created_directories_and_markers_survive_power_loss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directories = Directories(monkeypatch)
    _, paths = formed(tmp_path / "a" / "b")
    new = tmp_path / "new"
    replace_node(2, [paths[0], paths[2]], new)
    assert directories.kept[new] == {FORMATION_FILE, IDENTITY_FILE, CATCHING_UP_MARKER_FILE}
    assert directories.kept[tmp_path / "a" / "b"] >= {"node-1"}
    assert "b" in directories.kept[tmp_path / "a"]
    assert "new" in directories.kept[tmp_path]
    note_journal(RealDisk(new))
    assert JOURNAL_MARKER_FILE in directories.kept[new]
    note_caught_up(RealDisk(new))
    assert CATCHING_UP_MARKER_FILE not in directories.kept[new]


def test_formation_is_written_completely_despite_short_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    formation, *_ = new_formation(ADDRESSES, 2, 3, 0)
    write = os.write
    monkeypatch.setattr(os, "write", lambda fd, data: write(fd, data[:100]))
    write_directory(formation, 1, tmp_path / "node-1")
    assert load_directory(RealDisk(tmp_path / "node-1"))[0] == formation


@pytest.mark.parametrize("doing", [note_journal, note_caught_up])
def test_updating_marker_on_full_disk_raises_disk_full(
    doing: Callable[[Disk], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    formation, *_ = new_formation(ADDRESSES, 2, 3, 0)
    write_directory(formation, 1, tmp_path)
    (tmp_path / CATCHING_UP_MARKER_FILE).touch()

    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    for call in ("replace", "unlink"):
        monkeypatch.setattr(os, call, full)
    with pytest.raises(DiskFull, match="disk full"):
        doing(RealDisk(tmp_path))
