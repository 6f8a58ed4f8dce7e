"""The benchmarks of ``make measure``, in the order in which they run."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from loadtests.compare.peers import PEERS
from loadtests.harness.workers import RunFailed
from tests.system.released.checkout import FIRST_RELEASE, RELEASE_0_4, check_out

from .results import ROOT

RELEASES = {"load-reports/0.1.0": FIRST_RELEASE, "load-reports/0.4.0": RELEASE_0_4}
RELEASED_SDKS = " ".join(f"--sdk {folder}/clientsdk" for folder in RELEASES)
BUILD = ".venv/compiled-packages"


class Benchmark(NamedTuple):
    """A benchmark.

    Attributes:
        minutes: Its estimated duration on two idle cores.
        command: The arguments of ``python -m``. The command prints its tables with ``harness.tables.show``.
        prepare: A function that provides what the command needs, or raises :class:`RunFailed`.
    """

    minutes: float
    command: str
    prepare: Callable[[], None] | None = None


def require_peers() -> None:
    """Raise :class:`RunFailed` if a service or a client is missing, because the comparison would skip it."""
    missing = [each.missing() for peer in PEERS.values() for each in (peer, *peer.kinds)]
    if any(missing):
        raise RunFailed("\n".join(dict.fromkeys(filter(None, missing))))


def unpack_releases() -> None:
    for folder, revision in RELEASES.items():
        check_out(revision, ROOT / folder)


BENCHMARKS = {
    "bench": Benchmark(1.5, "loadtests.bench --seconds 2.5 --repetitions 3"),
    "compare": Benchmark(
        14,
        "loadtests.compare --peers holdfast holdfast-resp redis redis-aof redlock-3 etcd zookeeper postgresql "
        "--concurrency 1 64 256 --alone --seconds 1.5 --warm-up 0.5 --repetitions 2",
        require_peers,
    ),
    "processes": Benchmark(
        11,
        "loadtests.compare --only-alone --peers holdfast redis etcd zookeeper --work-ms 0 --seconds 1 --warm-up 0.5",
        require_peers,
    ),
    "resp": Benchmark(1, "loadtests.compare.resp_cost --repetitions 3"),
    "failover": Benchmark(1.5, "tests.chaos.failover --rounds 4 --fault kill term all stop both"),
    "distance": Benchmark(4, "loadtests.distance"),
    "nodes": Benchmark(2.5, "loadtests.scale nodes --seconds 8"),
    "elastic": Benchmark(3, f"loadtests.elastic replace grow remove replicas groups {RELEASED_SDKS}", unpack_releases),
    "pool": Benchmark(0.7, f"loadtests.elastic pool {RELEASED_SDKS}", unpack_releases),
    "pools": Benchmark(4, "loadtests.scale pools"),
    "links": Benchmark(3.5, "loadtests.scale links"),
    "memory": Benchmark(6, "loadtests.scale tenants"),
    "balance": Benchmark(1, f"loadtests.balance {RELEASED_SDKS}", unpack_releases),
    "restore": Benchmark(4, f"loadtests.restore {RELEASED_SDKS}", unpack_releases),
    "agent": Benchmark(1, "loadtests.scale agent --seconds 10 --kills 15"),
    "reuse": Benchmark(0.5, "loadtests.scale reuse"),
    "sharding": Benchmark(0.7, "loadtests.scale sharding"),
    "million": Benchmark(3, "loadtests.scale million"),
    "rows": Benchmark(0.2, "loadtests.scale rows"),
    "sessions": Benchmark(0.7, "loadtests.scale sessions --seconds 20"),
    "expiring": Benchmark(0.5, "loadtests.scale expiring --rounds 3"),
    "waiters": Benchmark(0.5, "loadtests.scale waiters --repetitions 3 --seconds 2 --long-seconds 5"),
    "outage": Benchmark(0.6, "loadtests.outage --seconds 10"),
    "overload": Benchmark(1.5, "loadtests.tenants.overload --rounds 1 --seconds 20 --peak-seconds 3"),
    "tenants": Benchmark(2, "loadtests.tenants --seconds 6"),
    "rates": Benchmark(1.1, "loadtests.tenants.rates --window 10"),
    "telemetry": Benchmark(
        2, f"loadtests.pairs {BUILD} {BUILD} --telemetry 0.01 --concurrency 1 64 --turn 0.05 --pairs 50 --rounds 5"
    ),
    "claims": Benchmark(1.5, "loadtests.recipes claims --processes 1 100", require_peers),
    "sets": Benchmark(0.4, "loadtests.recipes all --pools 5 100 --seconds 5"),
    "tree": Benchmark(0.2, "loadtests.recipes tree"),
    "leader": Benchmark(0.5, "loadtests.recipes leader --terminations 10 --kills 2"),
    "two-holders": Benchmark(7, "tests.chaos.redis_failover --rounds 50"),
    "kills": Benchmark(
        5,
        "loadtests.elastic kill-controller kill-source kill-target kill-move-controller kill-move-source "
        f"kill-move-target --seconds 5 {RELEASED_SDKS}",
        unpack_releases,
    ),
    "soak": Benchmark(26, "loadtests.soak --seconds 1480 --rate 10"),
}
