"""Formats a run as text: operations by kind and outcome, faults by kind, gaps between grants, and violations."""

from __future__ import annotations

import statistics
from collections import Counter

from .events import Outcome
from .faults import FAULTS, Lane
from .run import Report

VIOLATIONS_SHOWN = 20


def summary(report: Report) -> str:
    history = report.history
    lines = [f"{len(history.calls)} calls, {history.grants()} grants in {report.ended - report.began:.0f} s"]
    if report.processes > 1:
        lines.append(f"{report.processes} processes in each service; faults of nodes and routers hit whole services")
    lines += report.coverage.lines()
    lines.append(f"through agents: {report.by_agents} grants, {report.local} of them local")
    lines.append("other ways: " + ", ".join(f"{way} {grants}" for way, grants in sorted(history.ways().items())))
    lines.append(f"{'operation':<12}" + "".join(f"{outcome:>10}" for outcome in Outcome))
    for op, outcomes in sorted(history.counts().items()):
        lines.append(f"{op:<12}" + "".join(f"{outcomes[outcome]:>10}" for outcome in Outcome))
    lines.append("not ok: " + (", ".join(f"{what} {n}" for what, n in history.errors().most_common()) or "none"))
    lines += _faults(report)
    lines.append(f"guarantee 8: {report.keeping}")
    lines.append(f"covered faults: {_listed(report.keeping.covered)}; starved for {report.starved_s:.0f} s")
    for name, added in report.added.items():
        lines.append(f"{name} set: {added} additions acknowledged, {report.lost[name]} lost")
    for need, why in report.missing.items():
        lines.append(f"this machine has no {need.value}: {why}")
    lines.append(f"violations: {len(report.violations)}")
    lines += [f"  {text}" for text in report.violations[:VIOLATIONS_SHOWN]]
    return "\n".join(lines)


def _listed(kinds: Counter[str]) -> str:
    return ", ".join(f"{kind} {number}" for kind, number in sorted(kinds.items())) or "none"


def _faults(report: Report) -> list[str]:
    kinds = Counter(span.fault for span in report.spans)
    lines = [f"{len(report.spans)} faults: {_listed(kinds)}"]
    if report.processes > 1:
        lines.append("not injected: " + (", ".join(each.name for each in FAULTS if each.name not in kinds) or "none"))
    for interface, tallies in sorted(report.flooded.items()):
        refused, served = sum(each.refused for each in tallies), sum(each.served for each in tallies)
        lines.append(f"{len(tallies)} floods over {interface}: {refused} requests refused, {served} served")
    for lane in Lane:
        gaps = report.gaps_s(lane.value)
        if gaps:
            median_s, (longest_s, fault) = statistics.median(gap_s for gap_s, _ in gaps), max(gaps)
            silence = f"median {median_s:.2f} s, longest {longest_s:.2f} s ({fault})"
            lines.append(f"time without a grant at faults of {lane.value}: {silence}")
    return lines
