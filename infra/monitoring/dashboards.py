"""Generates the Grafana dashboards: ``python infra/monitoring/dashboards.py [DIRECTORY [TENANT_DIRECTORY]]``.

Edit this script instead of the JSON files. The operator's dashboards depend on the recording rules in ``rules.yaml``.
The dashboard for tenants needs no rules. It is written to TENANT_DIRECTORY, and skipped if only DIRECTORY is given.
"""

from __future__ import annotations

import json
import sys
from functools import partial
from pathlib import Path

from panels import (
    Collapsed,
    Json,
    Row,
    bars,
    chart,
    colors,
    counted_once,
    dashboard,
    in_namespace,
    latency,
    lines,
    quantile,
    rate,
    stat,
    table,
    text,
    variable,
    with_pool,
)
from trace_panels import TRACE_VARIABLES, trace_rows

TENANT = '{tenant=~"$tenant"}'
GROUP = '{group=~"$group"}'
SERVERS = '{job=~"holdfast-(node|router)"}'
OF_SERVER = "{{instance}} {{process}}"

ADMITTED = 'holdfast_admission_operations_total{outcome="admitted"}'
FULLNESS = colors("green", orange=0.75, red=0.9)
NONE_IS_GOOD = colors("green", red=1)
REQUEST_TIME = "Time from an admitted request's arrival at a router to its response, without any wait for a lock."
REFUSALS = "Attempts that were rejected or could not be completed, by reason, even if a retry succeeded."
HELD_BY_ALL = "Locks held by all tenants. Like the quota `held`, this also counts offers and the windows of jobs."
ALL_CLUSTERS = "Programs do not name their cluster, so this covers all that report to this Prometheus."

SERVICE_ROWS: list[Row] = [
    [
        stat(
            "Alerts",
            "Warnings and critical alerts that are currently firing.",
            'count(ALERTS{alertname=~"Holdfast.+",alertstate="firing",severity!="info"}) or vector(0)',
            color=NONE_IS_GOOD,
        ),
        stat(
            "Groups without a leader",
            "A group without a leader cannot grant locks.",
            "sum(1 - max by (group) (holdfast_group_led))",
            color=NONE_IS_GOOD,
        ),
        stat(
            "Servers down",
            "Node and router services that Prometheus cannot scrape, and processes of the others that do not respond.",
            f"sum(1 - (holdfast_process_up or up{SERVERS}))",
            color=NONE_IS_GOOD,
        ),
        stat("Operations", "Operations admitted per second by all routers.", rate(ADMITTED, "namespace"), "ops"),
        stat(
            "Request p99",
            REQUEST_TIME,
            quantile(0.99, "holdfast_tenant_request_seconds", "namespace"),
            "s",
        ),
        stat("Locks held", HELD_BY_ALL, "sum(max by (group) (holdfast_group_held))"),
    ],
    "Traffic",
    [
        chart(
            "Busiest tenants",
            "Operations admitted per second.",
            with_pool(f"topk(10, {rate(ADMITTED, 'tenant')})", "tenant"),
            "{{tenant}} {{pool}}",
            "ops",
        ),
        chart(
            "Throttled tenants",
            f"{REFUSALS} Normally empty.",
            with_pool("topk(10, tenant_reason:holdfast_refusals:rate2m > 0)", "tenant"),
            "{{tenant}}: {{reason}} {{pool}}",
            "ops",
        ),
        chart(
            "Timeouts",
            "Acquires whose wait timed out, per second.",
            "topk(10, tenant:holdfast_timeouts:rate2m)",
            "{{tenant}}",
            "ops",
        ),
        bars(
            "Fullest quotas",
            "Current usage as a percentage of the tenant's quota.",
            "topk(6, tenant_quota:holdfast_used:ratio)",
            "{{tenant}}: {{quota}}",
            "percentunit",
            FULLNESS,
        ),
    ],
    "Servers",
    [
        chart(
            "Disk sync p99",
            "Every grant waits until a majority of replicas have synced it to disk.",
            "instance:holdfast_sync_seconds:p99_2m",
            OF_SERVER,
            "s",
        ),
        chart(
            "Disk space used",
            "The file system of each node's data directory. A node stops when its disk is full.",
            "1 - holdfast_disk_available_bytes / holdfast_disk_size_bytes",
            OF_SERVER,
            "percentunit",
        ),
        chart(
            "Event loop delay p99",
            "How late a server's event loop runs its scheduled callbacks.",
            "topk(10, instance:holdfast_event_loop_late_seconds:p99_2m)",
            OF_SERVER,
            "s",
        ),
        chart(
            "Clock offset",
            "How far a node's clock is ahead of the clocks of most nodes.",
            "holdfast_clock_ahead_seconds",
            OF_SERVER,
            "s",
        ),
    ],
    [
        chart(
            "CPU",
            "CPU usage of each process. A process can use at most one core.",
            rate(f"process_cpu_seconds_total{SERVERS}", "instance, process"),
            OF_SERVER,
            "percentunit",
        ),
        chart(
            "Memory",
            "Resident memory of each server.",
            f"process_resident_memory_bytes{SERVERS}",
            OF_SERVER,
            "bytes",
        ),
        bars(
            "Certificates: days left",
            "Days until the first certificate of each service expires. Empty if TLS is not used.",
            "bottomk(6, floor((min by (instance) (holdfast_certificate_expiry_timestamp_seconds) - time()) / 86400))",
            "{{instance}}",
            "none",
        ),
    ],
    "Agents",
    [
        chart(
            "Grants by agents",
            "Locks granted by agents. Local grants need no request to the service.",
            rate("holdfast_agent_grants_total", "source"),
            "{{source}}",
            "ops",
        ),
        lines(
            "Locks at agents",
            "Locks that agents hold. An agent keeps idle locks for the next process that needs them.",
            {"held": "sum(holdfast_agent_locks_held)", "idle": "sum(holdfast_agent_locks_idle)"},
        ),
        chart(
            "Agents without a router",
            "Agents that cannot reach any router. Their locks will expire.",
            "sum(1 - min by (instance) (holdfast_agent_upstream_connected))",
            "agents",
        ),
    ],
    Collapsed(
        "Programs that send the SDK's metrics to the collector",
        [
            chart(
                "Locks lost by programs",
                f"Locks that a program lost while it relied on them, per second. {ALL_CLUSTERS}",
                rate('holdfast_client_holds_total{outcome="lost"}', "job"),
                "{{job}}",
                "ops",
            ),
            chart(
                "Acquires by programs",
                f"Acquires that have ended, as the programs count them. {ALL_CLUSTERS}",
                rate("holdfast_client_acquires_total", "job, outcome"),
                "{{job}}: {{outcome}}",
                "ops",
            ),
        ],
    ),
]


def used(quota: str) -> str:
    return f'max by (tenant) (holdfast_tenant_used{{tenant=~"$tenant",quota="{quota}"}})'


ENDED = "counted when it ends. An agent's local grants are left out."
WAIT = latency("Wait", f"Time of each wait, granted or not, {ENDED}", "holdfast_tenant_wait_seconds", "tenant", TENANT)
HOLD = latency("Hold", f"Time of each hold, {ENDED}", "holdfast_tenant_hold_seconds", "tenant", TENANT)
HANDOVER = latency(
    "Hand-over", "Time from a release to the next waiter's grant.", "holdfast_tenant_handover_seconds", "tenant", TENANT
)
NOT_GRANTED = lines(
    "Acquires not granted",
    "Acquires that found the lock held and ended without it. `busy` counts those that did not wait.",
    {
        "{{tenant}}: timeout": rate(f"holdfast_tenant_timeouts_total{TENANT}", "tenant"),
        "{{tenant}}: {{reason}}": rate(f"holdfast_tenant_acquires_failed_total{TENANT}", "tenant, reason"),
    },
    "ops",
)
HOLDS_ENDED = chart(
    "How holds end",
    "A hold that expires keeps others waiting for its whole TTL.",
    rate(f"holdfast_tenant_holds_ended_total{TENANT}", "reason"),
    "{{reason}}",
    "ops",
)
LOSSES = 'holdfast_tenant_holds_ended_total{tenant=~"$tenant",reason=~"expired|stolen|forced|session_ended"}'
LIST_LOSSES = "`holdfast locks lost` and the console's Losses page name the locks and their holders."
LOST = chart(
    "Lost locks by reason",
    f"Holds that expired, were stolen or broken, or were lost with their session. {LIST_LOSSES}",
    rate(LOSSES, "tenant, reason"),
    "{{tenant}}: {{reason}}",
    "ops",
)
ESTIMATE = "Total for the selected time range, estimated from samples. Use `holdfast usage` for billing."
TOTALS = [
    stat(
        "Locks held",
        "The use of the quota `held`, which also counts offers and the windows of jobs.",
        f"sum({used('held')})",
    ),
    stat("Waiters", "Acquires that are currently waiting.", f"sum({used('waiters')})"),
    stat("Sessions", "The use of the quota `sessions`.", f"sum({used('sessions')})"),
    stat(
        "Lock-hours",
        f"Includes the time for which agents keep idle locks. {ESTIMATE}",
        f"sum(increase(holdfast_tenant_lock_seconds_total{TENANT}[$__range])) / 3600",
    ),
    stat(
        "Grants",
        f"Leaves out the grants that an agent makes locally, of a lock that it already holds. {ESTIMATE}",
        f"round(sum(increase(holdfast_tenant_grants_total{TENANT}[$__range])))",
    ),
    stat("Writes", ESTIMATE, f"round(sum(increase(holdfast_tenant_writes_total{TENANT}[$__range])))"),
    stat(
        "Lost locks",
        f"Locks that their holders lost in the selected time range, estimated from samples. {LIST_LOSSES}",
        f"round(sum(increase({LOSSES}[$__range])))",
        color=colors("green", orange=1),
    ),
]
request_latency = partial(
    latency,
    "Request",
    REQUEST_TIME,
    "holdfast_tenant_request_seconds",
    "tenant",
    TENANT,
)

TENANT_ROWS: list[Row] = [
    TOTALS[:3],
    TOTALS[3:],
    "Quotas",
    [
        bars(
            "Quota used",
            "Current usage as a percentage of the tenant's quota.",
            f"tenant_quota:holdfast_used:ratio{TENANT}",
            "{{tenant}}: {{quota}}",
            "percentunit",
            FULLNESS,
        ),
        chart(
            "Operations",
            "Operations that routers admitted or rejected.",
            rate(f"holdfast_admission_operations_total{TENANT}", "outcome"),
            "{{outcome}}",
            "ops",
        ),
        chart(
            "Refusals",
            f"{REFUSALS} Normally empty.",
            f"tenant_reason:holdfast_refusals:rate2m{TENANT} > 0",
            "{{tenant}}: {{reason}}",
            "ops",
        ),
    ],
    "Locks",
    [NOT_GRANTED, LOST],
    "Latency",
    [request_latency(exemplars=True), WAIT],
    [HOLD, HANDOVER],
    *trace_rows("Routers must export traces: see Tracing in the manual."),
    "API keys",
    [
        chart(
            "Operations by key",
            "`holdfast key list` shows when and from which addresses each key was last used.",
            rate(f"holdfast_key_operations_total{TENANT}", "key, kind") + " > 0",
            "{{key}}: {{kind}}",
            "ops",
        )
    ],
]

OWN_ROWS: list[Row] = [
    [
        stat(
            "Sources missing",
            "If this is not 0, some figures are partial or absent, because a router, node or group did not respond.",
            f"sum(max by (missing) (holdfast_tenant_metrics_partial{TENANT}))",
            color=NONE_IS_GOOD,
        ),
        *TOTALS[:3],
    ],
    TOTALS[3:],
    "Quotas",
    [
        bars(
            "Quota used",
            "Current usage as a percentage of the quota.",
            f"max by (quota) (holdfast_tenant_used{TENANT} / (holdfast_tenant_quota{TENANT} > 0))",
            "{{quota}}",
            "percentunit",
            FULLNESS,
        ),
        chart(
            "Operations",
            "Operations that all routers admitted or rejected.",
            rate(f"holdfast_admission_operations_total{TENANT}", "outcome"),
            "{{outcome}}",
            "ops",
        ),
        lines(
            "Refusals",
            f"{REFUSALS} Normally 0.",
            {
                "{{reason}}": rate(f"holdfast_tenant_refusals_total{TENANT}", "reason"),
                "{{quota}}": rate(f"holdfast_tenant_quota_refusals_total{TENANT}", "quota"),
            },
            "ops",
        ),
    ],
    "Locks",
    [
        NOT_GRANTED,
        HOLDS_ENDED,
        LOST,
        chart(
            "Deadlocks",
            "Cycles of callers that wait for each other. `holdfast deadlocks` shows them.",
            f"sum(max without (instance, process) (holdfast_tenant_deadlocks_current{TENANT}))",
            "deadlocks",
        ),
    ],
    "Jobs and queues",
    [
        lines(
            "Jobs",
            "Jobs by the outcome of their last run, and those whose next run has not started in time.",
            {
                "{{outcome}}": f"sum by (outcome) (max without (instance, process) (holdfast_tenant_jobs{TENANT}))",
                "overdue": f"sum(max without (instance, process) (holdfast_tenant_jobs_overdue{TENANT}))",
            },
        ),
        table(
            "Last outcomes",
            "The last run of up to 100 jobs. The console lists all of them.",
            f"max by (name, outcome) (holdfast_job_last_outcome{TENANT})",
        ),
        chart(
            "Queues",
            "Offered names that are available or claimed. Shows the ten largest counts among the first 100 queues.",
            f"topk(10, max by (queue, state) (holdfast_queue_offers{TENANT}))",
            "{{queue}}: {{state}}",
        ),
    ],
    "Latency",
    [request_latency(), WAIT],
    [HOLD, HANDOVER],
    *trace_rows("The operator must forward your traces to this data source. The console shows recent ones without it."),
]
"""The dashboard for a Prometheus that has only a tenant's API key."""

OF_GROUP = "group {{group}}"
OF_GROUP_AND_POOL = "group {{group}} {{pool}}"
GROUP_ROWS: list[Row] = [
    [
        stat(
            "Groups without a leader",
            "A group without a leader cannot grant locks.",
            f"sum(1 - max by (group) (holdfast_group_led{GROUP}))",
            color=NONE_IS_GOOD,
        ),
        stat(
            "Failures to spare",
            "How many more replicas the weakest group can lose and still have a majority.",
            f"min(group:holdfast_spare_replicas:max{GROUP})",
            color=colors("red", orange=0, green=1),
        ),
        stat(
            "Replicas behind",
            "Replicas that are more than a minute behind their group.",
            f"sum(replica:holdfast_lag_entries:offset1m{GROUP} > bool 0)",
            color=NONE_IS_GOOD,
        ),
        stat(
            "Groups that disagree",
            "Groups whose replicas have different digests at the same index, now or in the last 5 minutes.",
            f"sum(max_over_time(group:holdfast_digests_differ:bool{GROUP}[5m]))",
            color=NONE_IS_GOOD,
        ),
    ],
    "Leaders and replicas",
    [
        table(
            "Leaders",
            "Group 0 is the meta group.",
            with_pool(f"max by (group, instance, process) (holdfast_group_leading{GROUP}) == 1", "group"),
        ),
        chart(
            "Leader changes",
            "Leader changes in the preceding ten minutes.",
            f"round(max by (group) (increase(holdfast_group_leader_changes_total{GROUP}[10m])))",
            OF_GROUP,
        ),
    ],
    [
        chart(
            "Replica lag",
            "Entries that were committed a minute earlier and have not been applied yet.",
            f"replica:holdfast_lag_entries:offset1m{GROUP}",
            f"{OF_GROUP} on {OF_SERVER}",
        ),
        chart(
            "Members away",
            "The number of group members to which each node has no connection.",
            f"max by (instance, process) (holdfast_group_members_away{GROUP})",
            OF_SERVER,
        ),
    ],
    "Changes",
    [
        chart(
            "Nodes",
            "The nodes of the cluster. A node is active unless it is joining or leaving.",
            "max by (state) (holdfast_controller_nodes)",
            "{{state}}",
        ),
        lines(
            "Voters",
            "The replicas that count towards each group's majority, and the number that shard groups should have.",
            {
                OF_GROUP: f"max by (group) (holdfast_group_members{GROUP} and holdfast_group_leading == 1)",
                "wanted": "max(holdfast_controller_wanted_replicas)",
            },
        ),
        chart(
            "Learners",
            "New replicas that do not vote yet.",
            f"max by (group) (holdfast_controller_learners{GROUP})",
            OF_GROUP,
        ),
    ],
    [
        lines(
            "Slots",
            "The slots that each group has, and those that it should have.",
            {
                OF_GROUP: f"max by (group) (holdfast_controller_slots{GROUP})",
                f"{OF_GROUP} wanted": f"max by (group) (holdfast_controller_wanted_slots{GROUP})",
            },
        ),
        chart(
            "Groups waiting",
            "Groups that are not yet as wanted, by the obstacle. `holdfast cluster show` names them.",
            "max by (reason) (holdfast_controller_groups_waiting)",
            "{{reason}}",
        ),
    ],
    "Log",
    [
        latency(
            "Commit",
            "Time until a majority has a log entry on disk.",
            "holdfast_group_commit_seconds",
            "group",
            GROUP,
            exemplars=True,
        ),
        latency(
            "Apply",
            "Time to apply one log entry, or several consecutive entries.",
            "holdfast_group_apply_seconds",
            "group",
            GROUP,
        ),
        chart(
            "Entries",
            "Log entries committed per second. One entry can contain many operations.",
            with_pool(rate(f"holdfast_group_commit_seconds_count{GROUP}", "group"), "group"),
            OF_GROUP_AND_POOL,
        ),
    ],
    "Load",
    [
        chart(
            "Queued at routers",
            "Operations waiting to be sent to a group. The number grows when a group is overloaded.",
            with_pool(f"sum by (group) (holdfast_group_waiting{GROUP})", "group"),
            OF_GROUP_AND_POOL,
        ),
        chart(
            "Locks held",
            HELD_BY_ALL,
            with_pool(f"max by (group) (holdfast_group_held{GROUP})", "group"),
            OF_GROUP_AND_POOL,
        ),
        chart(
            "Log in memory",
            "The size of each group's log in memory. Snapshots reduce it.",
            f"max by (group) (holdfast_group_log_bytes{GROUP})",
            OF_GROUP,
            "bytes",
        ),
    ],
]

NO_WAIT = 'holdfast_tenant_wait_seconds_bucket{tenant=~"$tenant",le="0.001"}'
CONTENTION_ROWS: list[Row] = [
    [
        chart(
            "Waiters by tenant", "Acquires that are waiting for a lock.", f"topk(10, {used('waiters')})", "{{tenant}}"
        ),
        chart(
            "Waiters by group",
            "Waiting acquires of all tenants. A single high line suggests a single hot lock.",
            with_pool("max by (group) (holdfast_group_waiters)", "group"),
            OF_GROUP_AND_POOL,
        ),
        chart(
            "Contended acquires",
            "Among grants and failed waits, the percentage that waited for 1 ms or longer.",
            f"1 - {rate(NO_WAIT, 'tenant')} / {rate(f'holdfast_tenant_wait_seconds_count{TENANT}', 'tenant')}",
            "{{tenant}}",
            "percentunit",
        ),
    ],
    [WAIT, HOLD, HANDOVER],
    [
        HOLDS_ENDED,
        NOT_GRANTED,
        chart(
            "Recalls from agents",
            "How often another client requested a lock that an agent was holding, across all tenants.",
            f"topk(10, {rate('holdfast_agent_recalls_total', 'instance')})",
            "{{instance}}",
            "ops",
        ),
    ],
    [
        text(
            "Which names?",
            "Metrics never contain lock names. To find them, open the console, or run:\n\n"
            "- `holdfast top` for the contended names and their holders\n"
            "- `holdfast locks history NAME` for the recent holders of a lock\n"
            "- `holdfast locks lost` for the locks that their holders lost",
        ),
    ],
]


def write(file: Path, board: Json) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps(board, indent=2) + "\n")


def main(directory: Path, tenant_directory: Path | None = None) -> None:
    tenants, groups = in_namespace("holdfast_tenant_quota"), in_namespace("holdfast_group_led")
    tenant = variable("tenant", tenants, several=True)
    own = dashboard("usage", counted_once(OWN_ROWS), tenant, *TRACE_VARIABLES, found_by="holdfast_tenant_quota")
    if tenant_directory is not None:
        write(tenant_directory / "dashboard.json", own)
    for name, rows, variables in (
        ("service", SERVICE_ROWS, []),
        ("tenant", TENANT_ROWS, [tenant, *TRACE_VARIABLES]),
        ("group", GROUP_ROWS, [variable("group", groups, several=True)]),
        ("contention", CONTENTION_ROWS, [tenant]),
    ):
        # With a prefix, because Grafana's sidecar puts the dashboards of all products into one folder.
        write(directory / f"holdfast-{name}.json", dashboard(name, rows, *variables))


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:] or (Path(__file__).with_name(name) for name in ("dashboards", "tenant"))))
