"""The benchmarks of ``make measure``, in the order in which they run.

A benchmark has a published table in ``make measure``, or it goes. ``tests/loadtests/test_published.py`` checks that.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from loadtests.compare import lean_client
from loadtests.compare.peers import PEERS
from loadtests.compare.peers.etcd import Etcd
from loadtests.harness.leaders import DEPLOY_GROUPS
from loadtests.harness.workers import RunFailed
from tests.system.released.checkout import LAST_RELEASE, check_out

from .results import ROOT

RELEASED_TREE = f"load-reports/{LAST_RELEASE}"
RELEASED_SDK = f"--sdk {RELEASED_TREE}/clientsdk"
BUILD = ".venv/compiled-packages"


class Benchmark(NamedTuple):
    """A benchmark.

    Attributes:
        minutes: Its estimated duration on two idle cores.
        command: The arguments of ``python -m``. The command prints its tables with ``harness.tables.show``.
        prepare: A function that provides what the command needs, or raises :class:`RunFailed`.
        more_arguments: Arguments that only add tables which the manual does not show. They are not recorded.
    """

    minutes: float
    command: str
    prepare: Callable[[], None] | None = None
    more_arguments: tuple[str, ...] = ()


def require_peers() -> None:
    """Raise :class:`RunFailed` if a service or a client is missing, because the comparison would skip it."""
    missing = [peer.missing() for peer in PEERS.values()]
    missing += [kind.missing() for peer in PEERS.values() for kind in peer.kinds]
    if any(missing):
        raise RunFailed("\n".join(dict.fromkeys(filter(None, missing))))


def require_etcd() -> None:
    if missing := Etcd.missing() or lean_client.missing():
        raise RunFailed(missing)


def unpack_last_release() -> None:
    check_out(LAST_RELEASE, ROOT / RELEASED_TREE)


ROUTINE = {
    "bench": Benchmark(2.5, "loadtests.bench --seconds 2.5 --repetitions 5"),
    "steady": Benchmark(7.5, "loadtests.steady --turns 5 --seconds 2.5 --warm-up 0.5"),
    "requests": Benchmark(0.8, "loadtests.steady.requests"),
    "keepalives": Benchmark(2.2, "loadtests.keepalives"),
    "layouts": Benchmark(2, "loadtests.capacity.check"),
    "bulk": Benchmark(4, "loadtests.bulk --operations 10000000 --samples 5 --seconds 4", require_etcd),
    "interfaces": Benchmark(
        12,
        "loadtests.interfaces --headline 3 --connections 64 --repetitions 5 --json load-reports/interfaces.json",
        require_peers,
    ),
    "compare": Benchmark(
        12,
        "loadtests.compare --peers holdfast redis etcd zookeeper postgresql --concurrency --alone "
        "--seconds 1.25 --warm-up 0.5 --repetitions 5 --kills 1 --stops 1",
        require_peers,
    ),
    "processes": Benchmark(
        8,
        "loadtests.compare --only-alone --peers holdfast redis etcd --alone 1 64 --turns 5 --work-ms 0 --seconds 1 "
        "--warm-up 0.5",
        require_peers,
    ),
    "failover": Benchmark(5, "tests.chaos.failover --rounds 5 --fault kill term all stop both"),
    "distance": Benchmark(2.5, "loadtests.distance --round-trips 30 150", require_peers),
    "nodes": Benchmark(9, "loadtests.scale nodes --seconds 4 --repetitions 5"),
    "pools": Benchmark(2, "loadtests.scale pools --levels 1 4 --seconds 5"),
    "links": Benchmark(2, "loadtests.scale links --routers 1 16 --seconds 8"),
    "rows": Benchmark(0.2, "loadtests.scale rows"),
    "fleet-load": Benchmark(1.8, "loadtests.locust.run --scenario fleet --tls --seconds 32"),
    "saturation": Benchmark(1, "loadtests.scale saturation"),
}
ON_REQUEST = {
    "restart": Benchmark(5, "loadtests.scale restart --etcd", require_etcd),
    "elastic": Benchmark(
        12,
        f"loadtests.elastic replace nodes replicas groups --second-rate 100 --seconds 20 {RELEASED_SDK}",
        unpack_last_release,
    ),
    "growth": Benchmark(3, "loadtests.growth"),
    "growth-faults": Benchmark(4, "loadtests.growth --faults"),
    "restore": Benchmark(4, f"loadtests.restore {RELEASED_SDK}", unpack_last_release),
    "telemetry": Benchmark(
        2, f"loadtests.pairs {BUILD} {BUILD} --telemetry 0.01 --concurrency 1 64 --turn 0.05 --pairs 50 --rounds 5"
    ),
    "machines": Benchmark(6, "loadtests.scale machines --tls"),
    "memory": Benchmark(27, "loadtests.scale tenants --rounds 4 --seconds 4 --repetitions 5"),
    "isolation": Benchmark(3, "loadtests.tenants --seconds 9"),
    "floods": Benchmark(30, "loadtests.floods --repetitions 5"),
    "overload": Benchmark(
        16,
        "loadtests.tenants.overload --interfaces sdk http grpc redis --times 2 3 5 --tenants 20 --lines 100 --size 1 "
        f"--groups {DEPLOY_GROUPS} --clients obeying --rounds 1 --peak-seconds 4 --pin",
    ),
    "two-holders": Benchmark(7, "tests.chaos.redis_failover --rounds 50"),
    "soak": Benchmark(26, "loadtests.soak --seconds 1480 --rate 10"),
    "aging": Benchmark(55, "loadtests.soak --connections 200000"),
    "features": Benchmark(3, "loadtests.features --groups 15"),
    "checkpoints": Benchmark(2, "loadtests.checkpoints"),
}
"""The benchmarks that run only if they are named, because they take long or their results rarely change."""
BENCHMARKS = ROUTINE | ON_REQUEST
