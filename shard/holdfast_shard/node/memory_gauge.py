"""Reads how much more memory this process can get. Only Linux reports that."""

from __future__ import annotations

import re
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple


class Memory(NamedTuple):
    """A reading of the limit that leaves the process the least memory. All values are bytes."""

    free: int
    limit: int
    resident: int
    """The memory that the process itself uses."""


class _CgroupFormat(NamedTuple):
    limit_files: tuple[str, ...]
    usage_file: str
    page_cache: re.Pattern[str]
    """The pattern of the values in ``memory.stat`` that the kernel can reclaim."""


_CGROUP_FORMATS: Final = {
    "cgroup2": _CgroupFormat(
        ("memory.max", "memory.high"), "memory.current", re.compile(r"(?m)^(?:in)?active_file (\d+)")
    ),
    "cgroup": _CgroupFormat(
        ("memory.limit_in_bytes",), "memory.usage_in_bytes", re.compile(r"(?m)^total_(?:in)?active_file (\d+)")
    ),
}
_MACHINE_FREE: Final = re.compile(r"(?m)^(?:MemAvailable|SwapFree): +(\d+) kB")
_MACHINE_TOTAL: Final = re.compile(r"(?m)^(?:MemTotal|SwapTotal): +(\d+) kB")


class MemoryGauge:
    """Compares the use of memory with the limits of the machine, the cgroups and the process.

    ``resident_max`` is a further limit on the resident memory of the process. Limits may change while it runs.
    ``sharers`` is the number of nodes that grow together under the limits of the machine and the cgroups. Each counts
    its share of those limits and of their free memory, so that together they keep the margin of a single node.
    """

    def __init__(self, resident_max: int | None = None, proc: Path = Path("/proc"), *, sharers: int = 1) -> None:
        self._sharers = sharers
        self._resident_max = resident_max
        self._proc = proc
        self._cgroups: list[tuple[Path, _CgroupFormat]] = []
        with suppress(OSError):
            self._cgroups = list(_find_cgroups(proc / "self"))

    def read(self) -> Memory | None:
        """Return the present reading, or None if the system provides none."""
        try:
            pages, machine = (self._proc / "self/statm").read_text(), (self._proc / "meminfo").read_text()
        except OSError:
            return None
        mapped, resident, _, _, _, data, _ = (int(count) * resource.getpagesize() for count in pages.split())
        total = 1024 * _sum(_MACHINE_TOTAL, machine)
        shared = [(1024 * _sum(_MACHINE_FREE, machine), total), *self._read_cgroups(total)]
        limits = [(free // self._sharers, limit // self._sharers) for free, limit in shared]
        for kind, used in ((resource.RLIMIT_AS, mapped), (resource.RLIMIT_DATA, data)):
            if (limit := resource.getrlimit(kind)[0]) != resource.RLIM_INFINITY:
                limits.append((limit - used, limit))
        if self._resident_max is not None:
            limits.append((self._resident_max - resident, self._resident_max))
        free, limit = min(limits)
        return Memory(max(free, 0), limit, resident)

    def _read_cgroups(self, machine_total: int) -> Iterator[tuple[int, int]]:
        """Yield the free memory and the value of each limit of the cgroups. Page cache counts as free."""
        for directory, files in self._cgroups:
            for limit_file in files.limit_files:
                with suppress(OSError):
                    limit = (directory / limit_file).read_text().strip()
                    if limit.isdecimal() and int(limit) < machine_total:
                        cached = _sum(files.page_cache, (directory / "memory.stat").read_text())
                        yield int(limit) - int((directory / files.usage_file).read_text()) + cached, int(limit)


def _sum(pattern: re.Pattern[str], text: str) -> int:
    return sum(map(int, pattern.findall(text)))


def _find_cgroups(process: Path) -> Iterator[tuple[Path, _CgroupFormat]]:
    """Yield the directories of the process's memory cgroup and of its visible ancestors."""
    paths: dict[str, PurePosixPath] = {}
    for line in (process / "cgroup").read_text(errors="surrogateescape").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or "memory" in controllers.split(","):
            paths["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for line in (process / "mountinfo").read_text(errors="surrogateescape").splitlines():
        mount, _, filesystem = line.partition(" - ")
        (root, mount_point), kind = mount.split(" ")[3:5], filesystem.partition(" ")[0]
        if kind in paths and paths[kind].is_relative_to(root):
            own = paths[kind].relative_to(root)
            for directory in (Path(mount_point, each) for each in (own, *own.parents)):
                if (directory / _CGROUP_FORMATS[kind].usage_file).exists():
                    yield directory, _CGROUP_FORMATS[kind]
