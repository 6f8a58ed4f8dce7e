"""Format the metrics as the tables of ``docs/reference/metrics.md``.

The generator runs the code that creates each component's instruments, and records their names and descriptions. It
reads no values, so mocks can stand in for the running servers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple
from unittest.mock import MagicMock, patch

from holdfast import otel
from holdfast_agent.telemetry import AgentMetrics
from holdfast_common.servers.telemetry.metrics import Instruments
from holdfast_router.process import Router
from holdfast_shard.node.telemetry.metrics import NodeMetrics


class Metric(NamedTuple):
    name: str
    kind: str
    description: str


def server_metrics(create: Callable[[], Instruments]) -> set[Metric]:
    """Return the ``holdfast_*`` metrics that ``create`` registers, under their Prometheus names."""
    metrics = set()

    def recorder(kind: str, suffix: str = "") -> Callable[..., None]:
        def record(_: Instruments, name: str, observe: object, description: str, namespace: str = "holdfast") -> None:
            if namespace == "holdfast":
                metrics.add(Metric(f"holdfast_{name.replace('.', '_')}{suffix}", kind, description))

        return record

    async def create_on_loop() -> None:
        create().close()

    with patch.multiple(
        Instruments, counter=recorder("counter", "_total"), gauge=recorder("gauge"), histogram=recorder("histogram")
    ):
        asyncio.run(create_on_loop())
    return metrics


def sdk_metrics() -> set[Metric]:
    """Return the SDK's metrics, under their OpenTelemetry names."""
    provider = MagicMock()
    otel._Instruments(provider, {})
    calls = provider.get_meter().method_calls  # Such as create_histogram(name, unit, description).
    return {Metric(arguments[0], method.rpartition("_")[2], arguments[-1]) for method, arguments, _ in calls}


def metrics_by_component() -> dict[str, set[Metric]]:
    mock = MagicMock()
    common = server_metrics(lambda: Instruments("common", 1, list))
    router = server_metrics(lambda: Router._ensure_instruments(MagicMock(_instruments=None)))
    node = server_metrics(
        lambda: NodeMetrics(mock, mock, mock, None, dict, controller=mock, executor=mock, totals=mock).instruments
    )
    agent = server_metrics(lambda: AgentMetrics(mock, []).instruments)
    return {
        "common": common,
        "router": router - common,
        "node": node - common,
        "agent": agent - common,
        "SDK": sdk_metrics(),
    }


def tables() -> dict[str, str]:
    """Return a table of each component's metrics."""
    return {
        f"{component} metrics": "| metric | type | description |\n|---|---|---|\n"
        + "".join(f"| `{name}` | {kind} | {description} |\n" for name, kind, description in sorted(metrics))
        for component, metrics in metrics_by_component().items()
    }
