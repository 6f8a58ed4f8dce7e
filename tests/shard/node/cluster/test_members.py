"""Tests that a node keeps the newest address of every node, whatever the state of ``members.json``."""

from __future__ import annotations

import pytest

from holdfast_common.servers.address_book import AddressBook, Addresses, ReportedAddress
from holdfast_shard.formation import new_formation
from holdfast_shard.node.cluster.members import MEMBERS_FILE, Members
from tests.simulation.disk import SimDisk

FORMATION = new_formation(["a:1", "b:1", "c:1"], 1, 3, 0).formation


def started(disk, *, address="a:1", wall_ms=1000, formation=FORMATION):
    members = Members(formation, formation.node(1), disk, on_moved=lambda node: None, publish=lambda body: None)
    members.start(address, wall_ms)
    return members


def disk_after_move():
    disk = SimDisk(seed=0)
    members = started(disk)
    members.merge(Addresses({2: ReportedAddress("b:2", 20)}, {1: "a:1", 2: "b:1", 3: "c:2"}, 7))
    members.close()
    return disk


async def test_reported_and_logged_addresses_survive_a_restart():
    assert started(disk_after_move()).book.current == {1: "a:1", 2: "b:2", 3: "c:2"}


async def test_older_addresses_do_not_replace_newer_ones():
    members = started(disk_after_move())
    members.merge(
        Addresses({2: ReportedAddress("b:1", 19), 9: ReportedAddress("z:1", 1)}, {1: "a:1", 2: "b:1", 3: "c:1"}, 6)
    )
    assert members.book.current == {1: "a:1", 2: "b:2", 3: "c:2"}


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: b"",
        lambda data: data[:-9],
        lambda data: b"\xff" + data,
        lambda data: data.replace(b"b:2", b"b:3"),
        lambda data: data.replace(b'"version": 1,', b'"version": 2,'),
        lambda data: data.replace(FORMATION.cluster.encode(), b"other"),
    ],
)
async def test_unusable_file_is_ignored_and_replaced(damage, caplog):
    disk = disk_after_move()
    disk.write_atomic(MEMBERS_FILE, damage(disk.read(MEMBERS_FILE)))
    members = started(disk)
    assert members.book.current == {1: "a:1", 2: "b:1", 3: "c:1"}
    members.close()
    started(disk)
    assert caplog.text.count("ignored members.json") == 1


async def test_full_disk_does_not_stop_the_node(caplog):
    disk = SimDisk(seed=0)
    disk.capacity_bytes = 0
    started(disk).close()
    assert "cannot write members.json" in caplog.text


async def test_node_with_a_slow_clock_supersedes_its_earlier_report():
    members = started(SimDisk(seed=0), address="a:3", wall_ms=5)
    members.merge(Addresses({1: ReportedAddress("a:2", 1000)}))
    assert members.book.addresses.reported[1] == ReportedAddress("a:3", 1001)


async def test_logged_address_is_tried_too_because_the_node_may_run_an_earlier_release_again():
    book = started(disk_after_move()).book
    book.merge_meta_addresses({1: "a:1", 2: "b:3", 3: "c:2"}, 8)
    assert [book.next_address_to_try(2, [1]) for _ in range(3)] == ["b:2", "b:3", "b:2"]


async def test_node_that_has_taken_the_address_of_a_peer_looks_for_it_at_the_other_addresses():
    book = started(SimDisk(seed=0), address="b:1").book
    assert {book.next_address_to_try(2, [1, 3]) for _ in range(4)} == {"a:1"}


def test_report_that_a_node_passes_on_supersedes_one_from_a_replaced_disk():
    book = AddressBook(lambda moved: None)
    book.merge_meta_addresses({1: "a:1", 2: "b:1"}, 0)
    replaced = Addresses({2: ReportedAddress("b:2", 30)})
    book.merge_from(2, replaced)
    assert book.address_of(2) == "b:2"
    book.merge_from(1, Addresses({2: ReportedAddress("b:3", 20)}))
    book.merge_from(2, replaced)
    assert book.address_of(2) == "b:3"
