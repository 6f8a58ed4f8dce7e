"""Cut each link and each zone in turn, restart all servers, and check that no steady holder loses its lock."""

from __future__ import annotations

import argparse
import asyncio
import fnmatch
import shutil
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import holdfast.admin
from loadtests.harness.relays import HUB, Relays
from loadtests.harness.zones import ROUTER_HOSTS, ZONES, ZonedCluster, separate_zones

from .events import now
from .faults import Lane
from .keeping import Keeping, add_network_options, check_keeping
from .nemesis import Span
from .starvation import Starvation
from .steady import OUTAGE_S, PATIENCE_S, SPACING_S, SteadyHolders, url_starting_at
from .zone_faults import ZONE_FAULTS, ZoneFault, wait_until

ATTEMPTS: Final = 3
"""The most runs of a fault, which is repeated if a lock was lost on a starved machine."""
AFTER_MOVE_S: Final = 3.0
"""The time that guarantee 8 assumes between a planned move of a leader and a fault."""


def check_zones(directory: Path, names: Iterable[str], round_trip_ms: float, megabits: float) -> dict[str, Keeping]:
    """Start a cluster, inject the named faults one after the other, and print and return their results."""
    results = {}
    with Relays() as relays, ZonedCluster(directory, relays) as cluster, Starvation(directory) as starvation:
        separate_zones(relays, round_trip_ms, megabits)
        for router in ROUTER_HOSTS.values():
            relays.shape(HUB, router, round_trip_ms, megabits)
        for name in names:
            for _ in range(ATTEMPTS):
                result = results[name] = _check(cluster, ZONE_FAULTS[name], starvation)
                if result.violations or not result.starved:
                    break
    return results


def _check(cluster: ZonedCluster, fault: ZoneFault, starvation: Starvation) -> Keeping:
    cluster.ready()
    with _new_holders(cluster) as holders, _leader_in(cluster, fault.leading):
        leaders = f"leaders in {_leading_zones(cluster)}"
        span = Span(Lane.NODES.value, fault.name, now(), chose=leaders, is_tolerated=True, lasts_s=OUTAGE_S)
        started = time.strftime("%H:%M:%S")
        fault.act(cluster)
        span.ended = now()
        time.sleep(SPACING_S)
        holds = holders.finish()
    result = check_keeping(holds, [span], starvation.periods)
    closest = min(holds, key=lambda hold: hold.least_left_s)
    line = (
        f"{started} {cluster.directory.name} {fault.name:<23} {leaders}: {result.kept} kept, {len(result.violations)} "
        f"lost, {result.starved} lost without CPU; least time left {closest.least_left_s:.1f} s ({closest.holder})"
    )
    print("\n  ".join([line, *result.violations]), flush=True)
    return result


@contextmanager
def _new_holders(cluster: ZonedCluster) -> Iterator[SteadyHolders]:
    """Start holders and an agent on every router. Earlier ones would have left the routers that had faults."""
    routers, logs = list(cluster.relayed.values()), cluster.directory / "logs"
    # The path of a socket must be short.
    with tempfile.TemporaryDirectory(prefix="holdfast-", dir="/tmp") as folder, ExitStack() as agents:
        sockets = [Path(folder, f"agent-{zone}") for zone in ZONES]
        for first, path in enumerate(sockets):
            command = ["tests.chaos.command", "agent", "--listen", str(path), "--url", url_starting_at(first, routers)]
            agents.callback(cluster.spawn(path.name, HUB, command).kill)
        wait_until(lambda: all(map(Path.exists, sockets)), "the agents to listen")
        urls = [f"holdfast+unix://{path}" for path in sockets]
        with SteadyHolders(logs, cluster.guardian, cluster.api_key, routers, urls) as holders:
            yield holders


@contextmanager
def _leader_in(cluster: ZonedCluster, zone: str) -> Iterator[None]:
    """Make the zone the leader zone for the block, unless it already leads a lock group."""
    if zone in _leading_zones(cluster):
        yield
        return

    async def prefer(wanted: str) -> None:
        async with holdfast.admin.connect(cluster.url(zone), cluster.operator_key, timeout=PATIENCE_S) as admin:
            await admin.set_cluster(leader_zone=wanted)

    asyncio.run(prefer(zone))
    wait_until(lambda: set(_leading_zones(cluster)) == {zone}, f"all leaders in zone {zone}")
    time.sleep(AFTER_MOVE_S)
    yield
    asyncio.run(prefer(""))


def _leading_zones(cluster: ZonedCluster) -> str:
    """Return the zone of each lock group's leader."""
    leaders = cluster.status(ZONES[0]).leaders()
    return "".join(ZONES[node - 1] for group, node in sorted(leaders.items()) if group)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.zones", description=__doc__)
    parser.add_argument("patterns", nargs="*", default=["*"], help="names of faults, such as 'zone-a/*' (default: all)")
    parser.add_argument("--clusters", type=int, default=2, help="number of clusters that share the faults (default: 2)")
    add_network_options(parser, round_trip_ms=30, megabits=20)
    options = parser.parse_args()
    for pattern in options.patterns:
        if not fnmatch.filter(ZONE_FAULTS, pattern):
            parser.error(f"a pattern must match one of {', '.join(ZONE_FAULTS)}, got {pattern!r}")
    names = [name for pattern in options.patterns for name in fnmatch.filter(ZONE_FAULTS, pattern)]
    directory, waiting = Path(tempfile.mkdtemp(prefix="zones-")), iter(names)

    def run(number: int) -> dict[str, Keeping]:
        return check_zones(directory / f"cluster-{number + 1}", waiting, options.round_trip_ms, options.megabits)

    print(f"{len(names)} faults at {options.round_trip_ms:g} ms; after a failure, the logs stay in {directory}")
    with ThreadPoolExecutor(options.clusters) as threads:
        try:
            parts = list(threads.map(run, range(min(options.clusters, len(names)))))
        finally:
            names.clear()  # After an error or Ctrl-C, no cluster starts another fault.
    results = [result for part in parts for result in part.values()]
    lost = sum(len(result.violations) + result.starved for result in results)
    print(f"{sum(result.kept for result in results)} holds kept, {lost} lost")
    if not lost:
        shutil.rmtree(directory)
    return bool(lost)


if __name__ == "__main__":
    sys.exit(main())
