"""An hour of metrics from a large cluster, in which a few tenants, groups and servers have ten minutes of trouble.

The healthy ones take turns at being slightly ahead, so a query that ranks them at each step returns many of them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from itertools import accumulate

SCRAPE_S = 30
SCRAPES = 121
RANGE_S = SCRAPE_S * (SCRAPES - 1)
SIZES = {"tenant": 100, "group": 40, "instance": 39, "job": 20}
TROUBLE = {"57": range(20, 40), "83": range(101, SCRAPES)}, {"17": range(20, 40), "8": range(101, SCRAPES)}
"""The scrapes at which two tenants, and two of each other kind, are in trouble. The first recovers early."""
BOUNDS = ("0.001", "1", "+Inf")


def troubled(label: str) -> dict[str, range]:
    return {f"{label}-{number}": scrapes for number, scrapes in TROUBLE[label != "tenant"].items()}


class Subject:
    """A tenant, group, server or program, which adds its series to ``lines``."""

    def __init__(self, lines: dict[str, list[str]], start_s: int, label: str, number: int) -> None:
        self._lines, self._start_s, self._number = lines, start_s, number
        self._label = {label: f"{label}-{number}"}
        self._trouble = troubled(label).get(self._label[label], ())

    def _values(self, healthy: float, faulty: float, noise: float = 0.01) -> Iterator[float]:
        for at in range(SCRAPES):
            yield faulty if at in self._trouble else healthy * (1 + noise * ((at // 4 + self._number) % 13))

    def _add(self, name: str, values: Iterator[float], labels: dict[str, str]) -> None:
        series = ",".join(f'{label}="{value}"' for label, value in (labels | self._label).items())
        self._lines[name] += (
            f"{name}{{{series}}} {value} {self._start_s + at * SCRAPE_S}\n" for at, value in enumerate(values)
        )

    def gauge(self, name: str, healthy: float, faulty: float, **labels: str) -> None:
        self._add(name, self._values(healthy, faulty), labels)

    def steady(self, name: str, healthy: float, faulty: float, **labels: str) -> None:
        self._add(name, self._values(healthy, faulty, noise=0), labels)

    def counter(self, name: str, healthy: float, faulty: float, **labels: str) -> None:
        """Add a counter that grows by the given amounts with each scrape."""
        self._add(name, accumulate(self._values(healthy, faulty)), labels)

    def single_event(self, name: str, **labels: str) -> None:
        self._add(name, accumulate(float(at in self._trouble[5:6]) for at in range(SCRAPES)), labels)

    def histogram(self, name: str) -> None:
        """Add a histogram whose trouble is so rare that it does not move the quantiles of the whole hour."""
        for bound, healthy, faulty in zip(BOUNDS, (880, 1000, 1000), (0, 1, 20), strict=True):
            self._add(
                f"{name}_bucket", accumulate(self._values(healthy, faulty, 0.01 * (healthy < 1000))), {"le": bound}
            )
        self._add(f"{name}_count", accumulate(self._values(1000, 20, noise=0)), {})


def add_tenant(tenant: Subject) -> None:
    tenant.steady("holdfast_tenant_quota", 100, 100, quota="held")
    tenant.steady("holdfast_tenant_quota", 100, 100, quota="waiters")
    tenant.gauge("holdfast_tenant_used", 10, 99, quota="held")
    tenant.gauge("holdfast_tenant_used", 1, 50, quota="waiters")
    tenant.gauge("tenant_quota:holdfast_used:ratio", 0.1, 0.99, quota="held")
    tenant.counter("holdfast_admission_operations_total", 100, 1000, outcome="admitted")
    tenant.counter("holdfast_admission_operations_total", 0, 5, outcome="rate")
    tenant.counter("holdfast_tenant_refusals_total", 0, 5, reason="rate")
    tenant.counter("holdfast_tenant_quota_refusals_total", 0, 5, quota="held")
    tenant.counter("holdfast_tenant_acquires_failed_total", 50, 0, reason="busy")
    tenant.single_event("holdfast_tenant_timeouts_total")
    tenant.counter("holdfast_tenant_holds_ended_total", 100, 100, reason="released")
    tenant.counter("holdfast_tenant_holds_ended_total", 0, 0, reason="stolen")
    tenant.single_event("holdfast_tenant_holds_ended_total", reason="expired")
    tenant.counter("holdfast_key_operations_total", 100, 1000, key="1", kind="write")
    tenant.counter("holdfast_key_operations_total", 0, 5, key="1", kind="refused")
    for name in ("request", "wait", "hold", "handover"):
        tenant.histogram(f"holdfast_tenant_{name}_seconds")
    tenant.steady("holdfast_tenant_deadlocks_current", 0, 1)
    tenant.steady("holdfast_tenant_jobs", 3, 2, outcome="succeeded")
    tenant.steady("holdfast_tenant_jobs", 0, 1, outcome="failed")
    tenant.steady("holdfast_tenant_jobs_overdue", 0, 1)
    tenant.gauge("holdfast_queue_offers", 5, 500, queue="orders", state="available")


def add_group(group: Subject) -> None:
    for name, healthy, faulty in (
        ("group_led", 1, 1),
        ("group_leading", 1, 1),
        ("group_members", 3, 2),
        ("controller_learners", 0, 1),
        ("controller_stragglers", 0, 50),
        ("controller_slots", 100, 60),
        ("controller_wanted_slots", 100, 100),
        ("controller_wanted_replicas", 3, 3),
    ):
        group.steady(f"holdfast_{name}", healthy, faulty)
    for name in ("waiting", "waiters", "held", "log_bytes"):
        group.gauge(f"holdfast_group_{name}", 10, 1000)
    group.steady("replica:holdfast_lag_entries:offset1m", 0, 100, instance="instance-0")
    group.single_event("holdfast_group_leader_changes_total")
    group.histogram("holdfast_group_commit_seconds")
    group.histogram("holdfast_group_apply_seconds")


def add_server(server: Subject) -> None:
    server.gauge("instance:holdfast_sync_seconds:p99_2m", 0.01, 1)
    server.gauge("instance:holdfast_event_loop_late_seconds:p99_2m", 0.01, 1)
    server.gauge("holdfast_disk_available_bytes", 800, 10)
    server.steady("holdfast_disk_size_bytes", 1000, 1000)
    server.gauge("holdfast_clock_ahead_seconds", 0.01, -5)
    server.counter("process_cpu_seconds_total", 3, 29, job="holdfast-node")
    server.gauge("process_resident_memory_bytes", 1e8, 1e9, job="holdfast-node")
    server.steady("holdfast_group_members_away", 0, 1, group="group-0")
    server.steady("holdfast_agent_upstream_connected", 1, 0)
    server.counter("holdfast_agent_recalls_total", 1, 50)


def add_program(program: Subject) -> None:
    program.single_event("holdfast_client_holds_total", outcome="lost")
    program.counter("holdfast_client_acquires_total", 100, 0, outcome="ok")
    program.counter("holdfast_client_acquires_total", 0, 1, outcome="timeout")


def open_metrics(end_s: int) -> str:
    """Return the hour until ``end_s`` in the format from which promtool creates a database."""
    lines: dict[str, list[str]] = defaultdict(list)
    for (label, size), add in zip(SIZES.items(), (add_tenant, add_group, add_server, add_program), strict=True):
        for number in range(size):
            add(Subject(lines, end_s - RANGE_S, label, number))
    for labels in (
        'alertname="HoldfastTenantLostLocks",severity="warning",alertstate="firing",tenant="tenant-83"',
        'alertname="HoldfastTenantTimeouts",severity="warning",alertstate="pending",tenant="tenant-83"',
        'alertname="HoldfastNoLeader",severity="critical",alertstate="firing"',
    ):
        lines["ALERTS"].append(f"ALERTS{{{labels}}} 1 {end_s}\n")
    return "".join(line for family in lines.values() for line in family) + "# EOF\n"
