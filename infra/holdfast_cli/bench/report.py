"""The results of a benchmark, and a description of the machine that it ran on."""

from __future__ import annotations

import os
import platform
import subprocess
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from holdfast.cluster import ClusterStatus

from .spec import Spec
from .work import ServerWork


class Quantiles(msgspec.Struct, frozen=True):
    """Latency percentiles in milliseconds."""

    p50: float
    p99: float
    max: float


class CpuCost(msgspec.Struct, frozen=True):
    """User and system CPU µs per cycle or operation, or ``None`` for processes that are elsewhere or have exited."""

    client: float | None
    router: float | None
    nodes: float | None
    total: float | None


class Machine(msgspec.Struct, frozen=True):
    processor: str
    cores: int
    memory_gib: float
    system: str
    python: str


class Report(msgspec.Struct, frozen=True):
    """The results of one benchmark run.

    ``handoff_ms`` is the time from a release until the next holder's acquire returns, and is set only in contended
    mode. ``work`` is set only if the operator key was given.
    """

    spec: Spec
    cycles: int
    cycles_per_s: float
    acquire_ms: Quantiles | None
    cycle_ms: Quantiles | None
    handoff_ms: Quantiles | None
    cpu_us_per_cycle: CpuCost
    work: ServerWork | None
    errors: dict[str, int]
    nodes: int
    groups: int
    machine: Machine
    commit: str
    at: str


def quantiles(ordered_s: Sequence[float]) -> Quantiles | None:
    """Return the nearest-rank percentiles of sorted durations in seconds, or ``None`` if there are none."""
    if not ordered_s:
        return None

    def percentile_ms(fraction: float) -> float:
        return round(1000 * ordered_s[min(len(ordered_s) - 1, int(fraction * len(ordered_s)))], 3)

    return Quantiles(percentile_ms(0.5), percentile_ms(0.99), round(1000 * ordered_s[-1], 3))


def cpu_per_unit(before_s: Sequence[float | None], after_s: Sequence[float | None], units: int) -> CpuCost:
    """Divide the CPU time between two readings of the client, the router and the nodes by the units of work."""
    client, router, nodes = (
        None if before is None or after is None or not units else 1e6 * (after - before) / units
        for before, after in zip(before_s, after_s, strict=True)
    )
    total = None if client is None or router is None or nodes is None else client + router + nodes
    return CpuCost(*(None if cost is None else round(cost, 1) for cost in (client, router, nodes, total)))


def group_count(status: ClusterStatus) -> int:
    return len({group.group for node in status.nodes for group in node.groups} - {0})


def machine() -> Machine:
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return Machine(
        _processor(),
        os.cpu_count() or 1,
        round(memory, 1),
        f"{platform.system()} {platform.release()}",
        platform.python_version(),
    )


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        lines = []
    model = next((line.partition(":")[2].strip() for line in lines if line.startswith("model name")), "")
    return model or platform.processor() or platform.machine()


def commit() -> str:
    """Return the Git commit of this source tree, with ``+changes`` if files are modified, or "" outside a checkout."""
    here = Path(__file__).parent
    try:
        head = _git(here, "rev-parse", "--short=12", "HEAD")
        changed = _git(here, "status", "--porcelain", "--untracked-files=no")
    except (OSError, subprocess.SubprocessError):
        return ""
    return head + ("+changes" if changed else "")


def _git(directory: Path, *arguments: str) -> str:
    command = ["git", "-C", str(directory), *arguments]  # Git is looked up on PATH.
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=10).stdout.strip()


def now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")
