"""The shipped Prometheus rules, with their real durations, and the files that refer to them. No cluster runs."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from string import Template

import pytest
import yaml

from holdfast_common.protocol.frames import LOSS_REASONS, Reason
from tests.support.optional import needs

from .shipped import DOCS, MONITORING, dashboards, output_of, panels_of, questions, rule_file, rules

TENANT_ALERTS = (MONITORING / "tenant" / "alerts.yaml").read_text()
STEP_S = 30
FAULT_AT_S = CURE_AFTER_S = 600


def gauge(healthy: float, faulty: float) -> str:
    """Return a series in promtool's notation: ten healthy minutes, ten faulty ones, and then healthy again."""
    return f"{healthy}+0x19 {faulty}+0x19 {healthy}+0x39"


def counter(healthy: int, faulty: int) -> str:
    """Return a series like :func:`gauge`, where the arguments are the counter's increase per step."""
    steps = [healthy] * 20 + [faulty] * 20 + [healthy] * 40
    return " ".join(str(sum(steps[: at + 1])) for at in range(len(steps)))


def histogram(name: str, bound: float) -> dict[str, str]:
    """Return buckets in which 0.5% of the samples exceed the bound, and 10% during the fault."""
    counts = {bound: counter(995, 900), 2.5: counter(1000, 1000), "+Inf": counter(1000, 1000)}
    return {f'{name}_bucket{{le="{le}"}}': values for le, values in counts.items()}


def replica(faulty: int) -> dict[str, str]:
    """Return the series of a replica that trails its leader, and applies ``faulty`` of 100 entries in the fault."""
    return {
        "holdfast_group_committed_index": "90+100x79",
        "holdfast_group_applied_index": f"0+100x19 {1900 + faulty}+{faulty}x19 4000+100x39",
    }


def digests() -> dict[str, str]:
    """Return the series of two busy replicas, whose latest indexes and digests always differ."""
    series = {}
    for node in (1, 2):
        for name in ("holdfast_group_digest", "holdfast_group_digest_index"):
            series[f'{name}{{instance="{node}",stride="1"}}'] = gauge(256 + node, 256 + node)
        series[f'holdfast_group_digest_index{{instance="{node}",stride="256"}}'] = gauge(256, 256)
        series[f'holdfast_group_digest{{instance="{node}",stride="256"}}'] = gauge(7, node)
    return series


DAY_S = 86400
ROUTER, NODE = 'job="holdfast-router"', 'job="holdfast-node"'
DISK = {"holdfast_disk_size_bytes": gauge(1000, 1000)}
CASES = [
    (
        "Outage",
        60,
        0,
        {
            f'up{{{ROUTER},instance="1"}}': gauge(1, 0),
            f'up{{{ROUTER},instance="2"}}': gauge(0, 0),
            f"up{{{NODE}}}": gauge(1, 1),
            'up{job="holdfast-agent"}': gauge(0, 0),
        },
    ),
    ("Outage", 60, 0, {f'up{{{NODE},namespace="a"}}': gauge(1, 0), f'up{{{NODE},namespace="b"}}': gauge(1, 1)}),
    ("Outage", 60, 0, {f'up{{{ROUTER},instance="old"}}': "1x19 stale", f'up{{{ROUTER},instance="new"}}': "_x40 1x39"}),
    (
        "Outage",
        60,
        0,
        {
            f"up{{{NODE}}}": gauge(1, 1),
            **{f'holdfast_process_up{{{NODE},process="{each}"}}': gauge(each - 1, 0) for each in (1, 2)},
        },
    ),
    ("DiskFilling", 300, 0, {**DISK, "holdfast_disk_available_bytes": gauge(500, 99)}),
    ("DiskFilling", 300, 0, {**DISK, "holdfast_disk_available_bytes": "690-10x39 900x39"}),
    ("NoQuorum", 30, 0, {"holdfast_group_members": gauge(3, 3), "holdfast_group_members_away": gauge(1, 2)}),
    ("NoQuorum", 30, 0, {"holdfast_group_members": gauge(5, 5), "holdfast_group_members_away": gauge(2, 3)}),
    ("NoLeader", 30, 0, {"holdfast_group_led": gauge(1, 0)}),
    ("NoLeader", 30, 0, {'holdfast_group_ready{namespace="a"}': gauge(1, 0), "holdfast_group_ready": gauge(1, 1)}),
    ("LeaderLost", 0, 300, {"holdfast_group_leader_changes_total": counter(0, 1)}),
    ("FrequentElections", 30, 600, {"holdfast_group_leader_changes_total": counter(0, 3)}),
    ("RedundancyLost", 120, 0, {"holdfast_group_members_away": gauge(0, 1)}),
    ("ReplicaStuck", 150, 0, replica(0)),
    ("ReplicaLagging", 210, 0, replica(10)),
    ("ChangeStuck", 300, 0, {"holdfast_controller_settled": gauge(1, 0)}),
    (
        "ChangeStuck",
        300,
        0,
        {
            "holdfast_controller_settled": gauge(0, 0),
            'holdfast_controller_groups_waiting{reason="pinned"}': gauge(1, 1),
            'holdfast_controller_groups_waiting{reason="node_down"}': gauge(0, 1),
        },
    ),
    (
        "ChangeStuck",
        360,
        0,
        {"holdfast_controller_settled": "0x39 1x39", "holdfast_history_copied_ratio": "0+0.01x18 0.18x60"},
    ),
    ("ReplicasDisagree", 0, 300, digests()),
    ("ReplicaLostEntries", 0, 0, {"holdfast_group_members_diverged": gauge(0, 1)}),
    ("RaftViolation", 0, 0, {"holdfast_group_protocol_violations_total": gauge(0, 1)}),
    (
        "MemoryLow",
        0,
        60,
        {
            f'holdfast_memory_largest_tenant_bytes{{tenant="shop",instance="{node}"}}': "_x20 9x19 stale"
            for node in "12"
        },
    ),
    ("TenantsPaused", 0, 60, {"holdfast_memory_paused_tenants": gauge(0, 1)}),
    ("TargetDown", 120, 0, {'up{job="holdfast-node"}': gauge(1, 0), 'up{job="other"}': gauge(0, 0)}),
    ("ProcessDown", 120, 0, {f'holdfast_process_up{{process="{each}"}}': gauge(1, each - 1) for each in (1, 2)}),
    (
        "ProcessRestarting",
        60,
        540,
        {
            f'process_start_time_seconds{{{NODE},instance="crashing"}}': counter(0, STEP_S),
            f'process_start_time_seconds{{{NODE},instance="restarted twice"}}': "0x19 600x3 720x55",
            'process_start_time_seconds{job="other"}': counter(0, STEP_S),
        },
    ),
    ("RouterNotAdmitting", 30, 0, {"holdfast_meta_fresh": gauge(1, 0)}),
    ("AgentDisconnected", 120, 0, {"holdfast_agent_upstream_connected": gauge(1, 0)}),
    ("RedisUnreachable", 180, 0, {"holdfast_redis_shared": gauge(1, 0)}),
    (
        "HistoryShortOfDisk",
        300,
        0,
        {
            'holdfast_disk_available_bytes{instance="1"}': gauge(2 << 30, (2 << 30) - 1),
            'holdfast_disk_available_bytes{instance="no recorder"}': gauge(1 << 30, 1 << 30),
            'holdfast_history_recording{instance="1"}': gauge(1, 1),
        },
    ),
    ("RecorderStopped", 120, 0, {"holdfast_history_recording": gauge(1, 0)}),
    (
        "HistoryIncomplete",
        300,
        0,
        {
            'holdfast_history_copied_ratio{instance="stalled"}': gauge(1, 0.4),
            'holdfast_history_copied_ratio{instance="copying"}': "0+0.01x79",
        },
    ),
    ("SlowDisk", 180, 120, histogram("holdfast_sync_seconds", 0.1)),
    ("SlowNode", 120, 90, {"holdfast_node_slow": gauge(0, 1)}),
    ("SlowEventLoop", 180, 120, histogram("holdfast_event_loop_late_seconds", 0.25)),
    (
        "LeadersShortOfCpu",
        240,
        120,
        {
            **{f'process_cpu_seconds_total{{instance="{each}"}}': counter(12, 30) for each in ("1", "2", "router")},
            'process_cpu_seconds_total{instance="burst"}': "0+15x19 315+30x3 420+15x55",
            **{f'holdfast_group_leading{{instance="{each}",group="1"}}': gauge(1, 1) for each in ("1", "burst")},
            'holdfast_group_leading{instance="2",group="1"}': gauge(0, 0),
            'holdfast_group_leading{instance="2",group="0"}': gauge(1, 1),
        },
    ),
    (
        "RouterShortOfCpu",
        240,
        120,
        {
            f'process_cpu_seconds_total{{{ROUTER},instance="busy"}}': counter(12, 30),
            f'process_cpu_seconds_total{{{ROUTER},instance="burst"}}': "0+15x19 315+30x3 420+15x55",
            f'process_cpu_seconds_total{{{NODE},instance="node"}}': counter(12, 30),
        },
    ),
    ("Overloaded", 60, 120, {'holdfast_overload_rejections_total{server="router"}': counter(0, 1)}),
    ("ClockWrong", 180, 0, {"holdfast_clock_ahead_seconds": gauge(1, -1.1)}),
    ("CertificateUnusable", 180, 0, {"holdfast_certificate_reload_errors": gauge(0, 1)}),
    ("CertificateExpiring", 0, 0, {"holdfast_certificate_warning_timestamp_seconds": gauge(DAY_S, 0)}),
    (
        "KeyExpiring",
        0,
        0,
        {
            'holdfast_key_expiry_timestamp_seconds{key="a",replaced="false"}': gauge(15 * DAY_S, 14 * DAY_S),
            'holdfast_key_expiry_timestamp_seconds{key="b",replaced="true"}': gauge(DAY_S, DAY_S),
        },
    ),
    ("TenantThrottled", 180, 120, {'holdfast_tenant_refusals_total{reason="rate"}': counter(0, 1)}),
    ("TenantThrottled", 180, 120, {'holdfast_tenant_quota_refusals_total{quota="held"}': counter(0, 1)}),
    ("TenantThrottled", 180, 120, {'holdfast_tenant_refusals_total{reason="forbidden"}': counter(0, 1)}),
    (
        "TenantTimeouts",
        180,
        120,
        {
            "holdfast_tenant_timeouts_total": counter(0, 1),
            'holdfast_tenant_timeouts_total{waited_for="offer"}': counter(1, 1),
        },
    ),
    (
        "TenantLostLocks",
        0,
        300,
        {
            'holdfast_tenant_holds_ended_total{reason="expired"}': counter(0, 1),
            'holdfast_tenant_holds_ended_total{reason="released"}': counter(9, 9),
            'holdfast_tenant_holds_ended_total{reason="cancelled"}': counter(1, 1),
        },
    ),
    ("TenantDeadlock", 30, 0, {"holdfast_tenant_deadlocks_current": gauge(0, 1)}),
    ("TenantNearQuota", 180, 0, {"holdfast_tenant_used": gauge(90, 91), "holdfast_tenant_quota": gauge(100, 100)}),
]
"""For each alert: its name, the seconds from fault to firing and from fix to resolution, and the input series."""


@needs("promtool")
def test_each_alert_fires_and_resolves_on_time(tmp_path: Path) -> None:
    assert {f"Holdfast{case[0]}" for case in CASES} == rules("alert").keys()
    tests = []
    for alert, fires_s, ends_s, series in CASES:
        firing = f'count(ALERTS{{alertname="Holdfast{alert}",alertstate="firing"}})'
        begins, cured = FAULT_AT_S + fires_s, FAULT_AT_S + CURE_AFTER_S
        # Two steps: ranges of Prometheus 3 have one sample less, so it may fire one step sooner.
        counts = {begins - 2 * STEP_S: 0, begins: 1, cured - STEP_S: 1, cured + ends_s: 0}
        looks = [
            {"expr": firing, "eval_time": f"{at}s", "exp_samples": [{"labels": "{}", "value": 1}] * count}
            for at, count in counts.items()
        ]
        given = [{"series": name, "values": values} for name, values in series.items()]
        tests.append({"interval": f"{STEP_S}s", "input_series": given, "promql_expr_test": looks})
    suite = {"rule_files": ["holdfast.rules"], "evaluation_interval": f"{STEP_S}s", "tests": tests}
    (tmp_path / "holdfast.rules").write_text(rule_file())
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump(suite))
    output_of("promtool", "check", "rules", "--lint-fatal", tmp_path / "holdfast.rules")
    output_of("promtool", "test", "rules", tmp_path / "tests.yaml")


def in_both_layouts(name: str, copy: str) -> list[str]:
    """Return a series as that of a single process, and as that of one process in a service with several."""
    metric, _, rest = name.rstrip("}").partition("{")
    labels = dict(re.findall(r'(\w+)="(.*?)"', rest))
    server = labels.pop("instance", "") + copy
    labels.pop("namespace", None)
    own = "".join(f',{label}="{value}"' for label, value in labels.items())
    return [
        f'{metric}{{namespace="single",instance="{server}"{own}}}',
        f'{metric}{{namespace="merged",instance="machine",process="{server}"{own}}}',
    ]


@needs("promtool")
def test_processes_of_one_service_raise_the_same_alerts_as_single_processes(tmp_path: Path) -> None:
    single, merged = (f'count(ALERTS{{alertstate="firing",namespace="{each}"}})' for each in ("single", "merged"))
    tests = []
    for alert, _, _, series in CASES:
        if alert not in ("Outage", "TargetDown", "ProcessDown") and "namespace" not in "".join(series):
            given = [
                {"series": each, "values": values}
                for name, values in series.items()
                for copy in "ab"
                for each in in_both_layouts(name, copy)
            ]
            checks = [gives(f"{single} - {merged}", (FAULT_AT_S + CURE_AFTER_S) // 60 - 1, 0)]
            tests.append({"name": alert, "interval": f"{STEP_S}s", "input_series": given, "promql_expr_test": checks})
    (tmp_path / "holdfast.rules").write_text(rule_file())
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"rule_files": ["holdfast.rules"], "tests": tests}))
    output_of("promtool", "test", "rules", tmp_path / "tests.yaml")


@needs("promtool")
def test_rate_use_sums_the_charges_of_all_routers(tmp_path: Path) -> None:
    series = {
        'holdfast_tenant_quota{quota="rate"}': "100+0x5",
        'holdfast_admission_charged_total{instance="a"}': "0+3900x5",
        'holdfast_admission_charged_total{instance="b"}': "0+600x5",
    }
    check_rules(tmp_path, rule_file(), series, gives("sum(tenant_quota:holdfast_used:ratio)", 4, 0.75))


@needs("promtool")
def test_servers_down_counts_services_and_single_processes(tmp_path: Path) -> None:
    labels = f'namespace="locks",{NODE},instance='
    series = {f'up{{{labels}"{host}"}}': values for host, values in {"a": "1 1", "b": "1 0"}.items()}
    series |= {f'holdfast_process_up{{{labels}"a",process="{each}"}}': f"1 {each // 3}" for each in (1, 2, 3)}
    query = query_of("holdfast-service", "Servers down")
    check_rules(tmp_path, "", series, gives(query, 0, 0), gives(query, 1, 3))


@needs("promtool")
def test_tenant_alerts_fire_once_for_jobs_and_queues_in_trouble(tmp_path: Path) -> None:
    values = {
        'holdfast_job_overdue{name="late"': 1,
        'holdfast_job_overdue{name="good"': 0,
        'holdfast_job_last_outcome{name="crashed",outcome="lost"': 1,
        'holdfast_job_last_outcome{name="good",outcome="succeeded"': 1,
        **{f'holdfast_queue_offers{{queue="{queue}",state="available"': 5 for queue in ("idle", "busy")},
        'holdfast_queue_offers{queue="idle",state="claimed"': 0,
        'holdfast_queue_offers{queue="busy",state="claimed"': 1,
    }
    given = [
        {"series": f'{name},instance="{router}"}}', "values": f"{value}+0x10"}
        for name, value in values.items()
        for router in "ab"
    ]
    firing = [
        '{alertname="HoldfastJobOverdue",name="late"}',
        '{alertname="HoldfastJobFailed",name="crashed"}',
        '{alertname="HoldfastQueueUnattended",queue="idle"}',
    ]
    check = {
        "expr": 'count by (alertname, name, queue) (ALERTS{alertstate="firing"})',
        "eval_time": "6m",
        "exp_samples": [{"labels": labels, "value": 1} for labels in firing],
    }
    tests = [{"interval": "1m", "input_series": given, "promql_expr_test": [check]}]
    suite = {"rule_files": [str(MONITORING / "tenant" / "alerts.yaml")], "tests": tests}
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump(suite))
    output_of("promtool", "test", "rules", tmp_path / "tests.yaml")


def check_rules(tmp_path: Path, rule_text: str, series: dict[str, str], *checks: dict[str, object]) -> None:
    """Let promtool evaluate the rules, and the checks' queries, on series with one sample per minute."""
    given = [{"series": name, "values": values} for name, values in series.items()]
    tests = [{"interval": "1m", "input_series": given, "promql_expr_test": list(checks)}]
    (tmp_path / "holdfast.rules").write_text(rule_text)
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"rule_files": ["holdfast.rules"], "tests": tests}))
    output_of("promtool", "test", "rules", tmp_path / "tests.yaml")


def gives(query: str, minute: int, value: float | None) -> dict[str, object]:
    samples = [] if value is None else [{"labels": "{}", "value": value}]
    return {"expr": query, "eval_time": f"{minute}m", "exp_samples": samples}


def query_of(board: str, title: str) -> str:
    """Return a panel's query for the namespace "locks", all tenants and the last hour."""
    (query,) = (each["targets"][0]["expr"] for each in panels_of(dashboards()[board]) if each["title"] == title)
    return Template(query).substitute({"namespace": "locks", "tenant": ".+", "__range": "1h", "__rate_interval": "4m"})


FIRING = 'count(ALERTS{alertstate="firing"})'


@needs("promtool")
@pytest.mark.parametrize("rule_text", [rule_file(), TENANT_ALERTS], ids=["operator", "tenant"])
def test_first_loss_of_each_reason_raises_one_alert_and_counts_once(tmp_path: Path, rule_text: str) -> None:
    labels = 'namespace="locks",tenant="shop",reason="{}"'
    series = {
        f"holdfast_tenant_holds_ended_total{{{labels.format(reason.name.lower())}}}": "0x9 1x9" for reason in Reason
    }
    alerts = [gives(FIRING, minute, count) for minute, count in ((9, None), (10, len(LOSS_REASONS)), (16, None))]
    total = gives(query_of("holdfast-tenant", "Lost locks"), 19, len(LOSS_REASONS))
    check_rules(tmp_path, rule_text, series, *alerts, total)


@needs("promtool")
def test_tenant_is_alerted_of_losses_during_an_outage_but_not_of_old_ones(tmp_path: Path) -> None:
    series = {
        f'holdfast_tenant_holds_ended_total{{reason="expired",instance="{router}"}}': "7x9 stale _x19 8x9"
        for router in "ab"
    }
    counts = {1: None, 9: None, 29: None, 30: 1, 33: 1, 36: None}
    check_rules(tmp_path, TENANT_ALERTS, series, *(gives(FIRING, *each) for each in counts.items()))


def test_all_queries_for_lost_locks_select_the_reasons_that_are_losses() -> None:
    files = [*MONITORING.rglob("*.json"), *MONITORING.rglob("*.yaml"), DOCS / "reference" / "metrics.md"]
    text = "".join(file.read_text() for file in files).replace("\\", "")
    selectors = set(re.findall(r"holds_ended_total\{[^}]*?reason[=!]([^,}]+)", text))
    assert selectors == {f'~"{"|".join(reason.name.lower() for reason in LOSS_REASONS)}"'}


@needs("promtool")
def test_panels_of_programs_have_data_from_a_collector_in_another_namespace(tmp_path: Path) -> None:
    labels = '{namespace="monitoring",job="shop",outcome="lost"}'
    series = {f"holdfast_client_{name}_total{labels}": "0+60x9" for name in ("holds", "acquires")}
    queries = [query_of("holdfast-service", title) for title in ("Locks lost by programs", "Acquires by programs")]
    check_rules(tmp_path, "", series, *(gives(f"count({query})", 9, 1) for query in queries))


@needs("promtool")
def test_panels_name_pools_only_if_there_are_several(tmp_path: Path) -> None:
    panels = dashboards()["holdfast-group"]["panels"]
    (query,) = (each["targets"][0]["expr"] for each in panels if each["title"] == "Locks held")
    query = query.replace("$namespace", "").replace("$group", ".+").replace("$__range", "1h")
    held = {'holdfast_group_held{group="0"}': "0", 'holdfast_group_held{group="1"}': "7"}
    pools = {f'holdfast_group_info{{group="1",pool="eu",instance="{router}"}}': "1" for router in "ab"}
    tests = [
        {
            "interval": "1s",
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "promql_expr_test": [
                {"expr": query, "exp_samples": [{"labels": '{group="0"}', "value": 0}, {"labels": labels, "value": 7}]}
            ],
        }
        for series, labels in ((held, '{group="1"}'), (held | pools, '{group="1",pool="eu"}'))
    ]
    (tmp_path / "tests.yaml").write_text(yaml.safe_dump({"tests": tests}))
    output_of("promtool", "test", "rules", tmp_path / "tests.yaml")


def test_each_alert_has_runbook_and_fault_test() -> None:
    severities = {
        alert: section.split()[0].lower()
        for section in (DOCS / "operations" / "runbooks.md").read_text().split("\n## ")
        for alert in re.findall(r"^### (\w+)", section, re.MULTILINE)
    }
    alerts = rules("alert")
    assert severities == {name: rule["labels"]["severity"] for name, rule in alerts.items()}
    tests = "".join(file.read_text() for file in Path(__file__).parent.glob("test_*.py"))
    for name, rule in alerts.items():
        assert rule["annotations"]["runbook"] == f"docs/operations/runbooks.md#{name.lower()}"
        assert f'"{name}"' in tests


def test_committed_dashboards_match_generator_output(tmp_path: Path) -> None:
    output_of(sys.executable, MONITORING / "dashboards.py", tmp_path / "dashboards", tmp_path / "tenant")
    written, kept = (
        {file.relative_to(each): file.read_text() for file in each.rglob("*.json")} for each in (tmp_path, MONITORING)
    )
    assert written == kept, "run python infra/monitoring/dashboards.py"


def test_generator_writes_nothing_outside_the_given_directory(tmp_path: Path) -> None:
    output_of(sys.executable, MONITORING / "dashboards.py", tmp_path / "out")
    assert {file.parent for file in tmp_path.rglob("*.json")} == {tmp_path / "out"}


def test_documented_dashboard_panels_exist() -> None:
    boards = dashboards()
    named = [row[1].split(": ", 1) for row in questions() if not row[1].startswith("console")]
    assert named
    for board, titles in named:
        assert set(titles.split(", ")) <= {panel["title"] for panel in boards[f"holdfast-{board.lower()}"]["panels"]}
