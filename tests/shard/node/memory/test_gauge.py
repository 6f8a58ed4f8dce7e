"""How a node reads its free memory, from imitations of ``/proc`` and ``/sys/fs/cgroup``."""

from __future__ import annotations

import resource
import sys
from pathlib import Path

import pytest

from holdfast_shard.node.memory_gauge import Memory, MemoryGauge

MIB = 1 << 20
UNLIMITED_IN_V1 = 2**63 - 4096


class Machine:
    """A machine with 8,000 MiB, of which 6,000 are available. The process maps 300 MiB, and 100 are resident."""

    def __init__(self, root: Path) -> None:
        self.proc, self.cgroups = root / "proc", root / "cgroup"
        self.rlimits: dict[int, int] = {}
        (self.proc / "self").mkdir(parents=True)
        pages = (mib * MIB // resource.getpagesize() for mib in (300, 100, 10, 1, 0, 200, 0))
        (self.proc / "self/statm").write_text(" ".join(map(str, pages)) + "\n")
        self.set_memory(MemTotal=8000, MemFree=1000, MemAvailable=6000, SwapTotal=0, SwapFree=0)

    def set_memory(self, **mib: int) -> None:
        (self.proc / "meminfo").write_text("".join(f"{name}:   {size << 10} kB\n" for name, size in mib.items()))

    def join(self, memberships: str, *mounts: tuple[str, str, str]) -> None:
        """Put the process into cgroups. A mount has its kind, its root, and its directory below ``cgroups``."""
        (self.proc / "self/cgroup").write_text(memberships)
        lines = ["22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw"]
        lines += [f"30 22 0:26 {root} {self.cgroups / at} rw shared:4 - {kind} none rw" for kind, root, at in mounts]
        (self.proc / "self/mountinfo").write_text("\n".join(lines) + "\n")

    def limit_v2(self, path: str, limit: int | None, used: int, cached: int = 0) -> None:
        half = cached * MIB // 2
        stat = f"anon 1\nfile {999 * MIB}\nshmem 5\ninactive_file {half}\nactive_file {half}\n"
        self._write(path, max="max" if limit is None else limit * MIB, current=used * MIB, stat=stat)

    def limit_v1(self, path: str, limit: int | None, used: int, cached: int = 0) -> None:
        half = cached * MIB // 2
        stat = f"inactive_file 7\nactive_file 7\ntotal_inactive_file {half}\ntotal_active_file {half}\n"
        limit_bytes = UNLIMITED_IN_V1 if limit is None else limit * MIB
        self._write(path, limit_in_bytes=limit_bytes, usage_in_bytes=used * MIB, stat=stat)

    def _write(self, path: str, **files: object) -> None:
        (self.cgroups / path).mkdir(parents=True, exist_ok=True)
        for name, value in files.items():
            (self.cgroups / path / f"memory.{name}").write_text(f"{value}\n")

    def read(self, resident_max: int | None = None) -> Memory | None:
        return MemoryGauge(resident_max, self.proc).read()


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine(tmp_path)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (machine.rlimits.get(kind, resource.RLIM_INFINITY),) * 2)
    return machine


def reading(free_mib: int, limit_mib: int) -> Memory:
    return Memory(free_mib * MIB, limit_mib * MIB, 100 * MIB)


def test_system_without_proc_gives_no_reading(tmp_path: Path) -> None:
    assert MemoryGauge(64 * MIB, tmp_path / "missing").read() is None


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports free memory")
def test_real_system_gives_a_reading() -> None:
    memory = MemoryGauge().read()
    assert memory is not None
    assert 0 <= memory.free < memory.limit
    assert memory.resident > MIB


def test_machine_without_cgroups_is_limited_by_its_memory_and_swap(machine: Machine) -> None:
    assert machine.read() == reading(6000, 8000)
    machine.set_memory(MemTotal=8000, MemAvailable=100, SwapCached=7, SwapTotal=2000, SwapFree=500)
    assert machine.read() == reading(600, 10_000)


def test_nodes_of_one_service_divide_shared_limits_but_not_their_own(machine: Machine) -> None:
    assert MemoryGauge(None, machine.proc, sharers=4).read() == reading(1500, 2000)
    assert MemoryGauge(500 * MIB, machine.proc, sharers=4).read() == reading(400, 500)


def test_unit_in_cgroup_v2_counts_page_cache_as_free(machine: Machine) -> None:
    machine.join("0::/system.slice/node.service\n", ("cgroup2", "/", ""))
    machine.limit_v2("system.slice", None, 3000)
    machine.limit_v2("system.slice/node.service", 1000, 990, cached=400)
    machine.limit_v2("system.slice/other.service", 10, 10)
    assert machine.read() == reading(410, 1000)


@pytest.mark.parametrize(
    ("hard", "high", "limit"),
    [(None, 300 * MIB, 300), (1000, 300 * MIB, 300), (250, 300 * MIB, 250), (250, "max", 250)],
)
def test_lower_of_memory_high_and_memory_max_decides(machine, hard, high, limit):
    machine.join("0::/node\n", ("cgroup2", "/", ""))
    machine.limit_v2("node", hard, 200)
    (machine.cgroups / "node/memory.high").write_text(f"{high}\n")
    assert machine.read() == reading(limit - 200, limit)


def test_ancestor_that_leaves_less_decides(machine: Machine) -> None:
    machine.join("0::/pods/pod/node\n", ("cgroup2", "/", ""))
    machine.limit_v2("pods", 4000, 3950)
    machine.limit_v2("pods/pod", None, 200)
    machine.limit_v2("pods/pod/node", 1000, 200)
    assert machine.read() == reading(50, 4000)


def test_container_with_a_cgroup_namespace_reads_the_root_of_its_mount(machine: Machine) -> None:
    machine.join("0::/\n", ("cgroup2", "/", ""))
    machine.limit_v2("", 256, 156)
    assert machine.read() == reading(100, 256)


def test_container_in_cgroup_v1_reads_the_mount_of_its_own_cgroup(machine: Machine) -> None:
    mounts = [("cgroup", "/docker/abc", "cpu"), ("cgroup", "/docker/abc", "memory"), ("cgroup", "/docker/x", "other")]
    machine.join("5:cpu,cpuacct:/docker/abc\n4:memory:/docker/abc\n1:name=systemd:/docker/abc\n", *mounts)
    machine.limit_v1("memory", 256, 200, cached=50)
    machine.limit_v1("other", 10, 10)
    assert machine.read() == reading(106, 256)


def test_machine_with_both_cgroup_versions_reads_the_one_with_the_memory_controller(machine: Machine) -> None:
    machine.join("4:memory:/a/b\n3:pids:/c\n0::/d\n", ("cgroup2", "/", "unified"), ("cgroup", "/", "memory"))
    machine.limit_v1("memory", None, 2000)
    machine.limit_v1("memory/a", 500, 300)
    machine.limit_v1("memory/a/b", None, 100)
    assert machine.read() == reading(200, 500)


def test_changed_or_removed_limit_applies_to_the_next_reading(machine: Machine) -> None:
    machine.join("0::/node\n", ("cgroup2", "/", ""))
    machine.limit_v2("node", None, 200)
    gauge = MemoryGauge(None, machine.proc)
    assert gauge.read() == reading(6000, 8000)
    machine.limit_v2("node", 150, 200)
    assert gauge.read() == reading(0, 150)
    (machine.cgroups / "node/memory.max").unlink()
    assert gauge.read() == reading(6000, 8000)


@pytest.mark.parametrize(("kind", "free_mib"), [(resource.RLIMIT_AS, 200), (resource.RLIMIT_DATA, 300)])
def test_process_limit_is_compared_with_the_memory_that_it_covers(machine: Machine, kind: int, free_mib: int) -> None:
    machine.rlimits[kind] = 500 * MIB
    assert machine.read() == reading(free_mib, 500)


def test_configured_limit_applies_only_if_it_leaves_less(machine: Machine) -> None:
    assert machine.read(256 * MIB) == reading(156, 256)
    assert machine.read(7000 * MIB) == reading(6000, 8000)
