"""Derives a group's batches, requests and log entries from its clients, and the CPU time of each role from those.

Each tier combines what arrives while it waits. So the longer a round trip takes, the less work an operation causes,
and the less work there is, the shorter is the round trip. :meth:`Model.on_one_machine` finds the balance.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from holdfast.cluster import Shape
from holdfast_router.dispatch.queues import REQUESTS_IN_FLIGHT_MAX, SMALL_REQUEST_OPERATIONS
from loadtests.steady.cases import Case, Interface

REPLICAS = 3


class Clients(NamedTuple):
    """The clients of a pool.

    Attributes:
        at_once: The operations that a client starts together.
        operations_per_s: The rate of one process or agent, whose calls share batches. With 0, no calls share one.
    """

    at_once: int = 1
    operations_per_s: float = 0.0
    interface: Interface = Interface.SDK

    def __str__(self) -> str:
        if self.interface in (Interface.HTTP, Interface.REDIS):
            return f"{'HTTP' if self.interface is Interface.HTTP else 'Redis'}, one at a time"
        each = f", {self.operations_per_s:,.0f}/s each" if self.operations_per_s else ""
        if self.interface is Interface.AGENT:
            return f"agents{each}"
        return f"SDK, {'one at a time' if self.at_once == 1 else f'{self.at_once} at once'}{each}"


class Work(NamedTuple):
    """The work of one group per second. Clients send ``batches``, and routers send ``requests``."""

    operations: float
    batches: float
    requests: float
    entries: float


class Timing(NamedTuple):
    """The times for which the tiers combine work.

    Attributes:
        round_trip_s: The time of a group request on idle cores.
        entry: The part of a round trip in which the requests of different routers share an entry.
        sync: The part of a round trip in which the entries of one node share a sync.
    """

    round_trip_s: float
    entry: float
    sync: float

    def round_trip_at(self, busy: float) -> float:
        """Return the round trip while the cores are ``busy`` for this fraction of the time, as in a simple queue."""
        return self.round_trip_s / (1 - busy)


class Prices(NamedTuple):
    """The CPU seconds of a role for each unit of its work, and for each second that one of its processes runs."""

    operation: float = 0.0
    batch: float = 0.0
    request: float = 0.0
    entry: float = 0.0
    sync: float = 0.0
    second: float = 0.0

    def cores(self, work: Work, groups: float, syncs: float = 0.0, processes: float = 0.0) -> float:
        """Return the cores that the role needs for the work of ``groups`` groups."""
        return dot(self, units(work, groups, syncs, processes))


def units(work: Work, groups: float, syncs: float = 0.0, processes: float = 0.0) -> list[float]:
    """Return the amounts per second that the fields of :class:`Prices` apply to."""
    return [*(groups * each for each in work), syncs, processes]


def dot(ones: Sequence[float], others: Sequence[float]) -> float:
    return sum(one * other for one, other in zip(ones, others, strict=True))


def gathered(arrivals_per_s: float, round_trip_s: float) -> float:
    """Return the messages per second of a sender that keeps one in flight, and puts all that waits into the next."""
    waiting = arrivals_per_s * round_trip_s
    return arrivals_per_s / (waiting + math.exp(-waiting))


def merged(sources: float, each_per_s: float, window_s: float) -> float:
    """Return the rate that remains of several sources if a message takes along those of the others in its window."""
    return sources * each_per_s / (1 + max(sources - 1, 0) * each_per_s * window_s)


def batches_per_call(at_once: int, groups: int) -> float:
    """Return the mean number of groups that the names of one call fall into."""
    return groups * (1 - (1 - 1 / groups) ** at_once)


class Prediction(NamedTuple):
    """The work of each group and node, and the cores that all processes of each kind need together."""

    work: Work
    syncs: float
    clients: float
    routers: float
    nodes: float


class Model(NamedTuple):
    """The fitted model.

    Attributes:
        generator: The prices of the load generator, which shares the cores in a measurement.
        routers: The prices of a router, by the interface that it serves.
        replica: The prices of every replica.
        leader: The prices that a leader pays in addition.
    """

    timing: Timing
    generator: Prices
    routers: dict[Interface, Prices]
    replica: Prices
    leader: Prices

    def work(self, clients: Clients, operations_per_s: float, groups: int, routers: int, busy: float) -> Work:
        """Return the work of each group of a pool, whose clients are spread evenly over ``routers``."""
        round_trip_s, operations = self.timing.round_trip_at(busy), operations_per_s / groups
        batches = operations / clients.at_once * batches_per_call(clients.at_once, groups)
        if clients.operations_per_s:
            senders = max(operations_per_s / clients.operations_per_s, 1)
            batches = senders * gathered(batches / senders, round_trip_s)
        # Once its requests are large, a router has several in flight.
        filled_s = SMALL_REQUEST_OPERATIONS / 2 / (operations / routers)
        each = gathered(batches / routers, min(round_trip_s, max(filled_s, round_trip_s / REQUESTS_IN_FLIGHT_MAX)))
        return Work(operations, batches, routers * each, merged(routers, each, self.timing.entry * round_trip_s))

    def syncs(self, work: Work, replicas: float, busy: float) -> float:
        """Return the syncs per second of a node with this number of replicas."""
        return merged(replicas, work.entries, self.timing.sync * self.timing.round_trip_at(busy))

    def node_cores(self, work: Work, replicas: float, leaders: float, busy: float) -> float:
        """Return the cores that a node needs for ``replicas`` groups, of which it leads ``leaders``."""
        return self.replica.cores(work, replicas, self.syncs(work, replicas, busy), 1) + self.leader.cores(
            work, leaders
        )

    def on_one_machine(self, shape: Shape, case: Case, cores: int) -> Prediction:
        """Predict a measurement of the steady load, in which all processes share ``cores``."""
        clients = Clients(case.at_once, interface=case.interface)
        replicas, leaders = REPLICAS * shape.groups / shape.nodes, shape.groups / shape.nodes
        low, high = 0.0, 1.0
        while high - low > 1e-3:
            busy = (low + high) / 2
            work = self.work(clients, case.operations_per_s, shape.groups, case.routers, busy)
            found = Prediction(
                work,
                self.syncs(work, replicas, busy),
                self.generator.cores(work, shape.groups, processes=1),
                self.routers[case.interface].cores(work, shape.groups, processes=case.routers),
                shape.nodes * self.node_cores(work, replicas, leaders, busy),
            )
            busiest = max(found.routers / case.routers, self.node_cores(work, replicas, math.ceil(leaders), busy))
            is_busier = max((found.clients + found.routers + found.nodes) / cores, busiest) > busy
            low, high = (busy, high) if is_busier else (low, busy)
        return found

    def slower(self, router: float, node: float) -> Model:
        """Return the model of a machine on which routers and nodes need these multiples of the CPU time."""

        def times(prices: Prices, factor: float) -> Prices:
            return Prices(*(factor * each for each in prices))

        return self._replace(
            timing=self.timing._replace(round_trip_s=node * self.timing.round_trip_s),
            routers={interface: times(prices, router) for interface, prices in self.routers.items()},
            replica=times(self.replica, node),
            leader=times(self.leader, node),
        )
