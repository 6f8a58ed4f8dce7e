"""Tests for the metrics, spans and logs of real agents."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from urllib.request import urlopen

import httpx
import pytest
from msgspec.structs import astuple
from prometheus_client.parser import text_string_to_metric_families

import holdfast.sync
from holdfast.cluster import LocalCluster
from holdfast.cluster.certificates import make_certificates
from holdfast_common.protocol.agent import Acquire, AgentMsg, decode_held
from holdfast_common.protocol.frames import Kind
from holdfast_common.protocol.tracing import Hop, Traced, format_traceparent
from loadtests.harness.otlp_receiver import OtlpReceiver
from tests.sdk.observed import Observed, Tracing
from tests.sdk.service import KEY
from tests.support.polling import wait_until
from tests.system.integration.running import HOLDFAST

from .conftest import RunningAgent

pytestmark = pytest.mark.suite("test-integration")

PARENT = format_traceparent(7, 8)


@pytest.fixture
def collector() -> Iterator[OtlpReceiver]:
    with closing(OtlpReceiver()) as receiver:
        yield receiver


def spans_in(collector: OtlpReceiver) -> list[Any]:
    return [span for service, span in collector.spans() if service == "holdfast-agent"]


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    return str(request.node.name)


def attribute(span: Any, key: str) -> Any:
    return next(each.value for each in span.attributes if each.key == key)


def address_of(agent: RunningAgent) -> str:
    lines = [json.loads(line) for line in agent.said().splitlines()]
    return str([line["address"] for line in lines if line["event"] == "the agent serves metrics"][-1])


def scrape(agent: RunningAgent, tls: ssl.SSLContext | None = None) -> dict[str, float]:
    """Return the metric values, indexed by metric name and all label values except the API key."""
    with urlopen(f"http{'s' if tls else ''}://{address_of(agent)}/metrics", timeout=20, context=tls) as answer:
        page = answer.read().decode()
    assert agent.key[-20:] not in page
    found = {}
    for family in text_string_to_metric_families(page):
        for sample in family.samples:
            labels = [value for label, value in sample.labels.items() if label != "key"]
            found[" ".join([sample.name.removeprefix("holdfast_agent_"), *labels])] = sample.value
    return found


async def test_agent_span_is_between_process_and_router_spans(
    service: LocalCluster, tmp_path: Path, collector: OtlpReceiver
) -> None:
    router, seen = Tracing(), Observed()

    def work() -> None:
        with (
            RunningAgent(
                service, tmp_path / "agent.sock", "--url", router.url, "--otlp-endpoint", collector.url,
                OTEL_BSP_SCHEDULE_DELAY="20", OTEL_METRIC_EXPORT_INTERVAL="200",
            ) as agent,
            holdfast.sync.connect(f"holdfast+unix://{agent.path}", KEY, telemetry=seen.telemetry) as client,
        ):  # fmt: skip
            with client.lock("a", shared=True) as lock:
                lock.renew()
            client.get("a")
            wait_until(lambda: len(spans_in(collector)) == 3, "spans")
            wait_until(lambda: "holdfast.agent.grants" in {each.name for _, each in collector.metrics()}, "metrics")

    await router.start()
    try:
        await asyncio.to_thread(work)
    finally:
        await router.stop()
    *calls, tunnelled = (f"{span.context.span_id:016x}" for span in seen.spans())
    assert [span.name for span in spans_in(collector)] == ["agent acquire", "agent renew", "agent release"]
    assert [span.parent_span_id.hex() for span in spans_in(collector)] == calls
    parents = [traceparent.split("-")[2] for _, _, traceparent, _ in router.contexts]
    assert parents == [*(span.span_id.hex() for span in spans_in(collector)), tunnelled]


async def test_agent_without_tracing_forwards_the_valid_parts_of_a_trace_context(
    service: LocalCluster, tmp_path: Path
) -> None:
    router = Tracing()
    contexts = {
        "good": Traced(0, PARENT, "a=b"),
        "large": Traced(0, PARENT, "a" * 513, (Hop("sdk", "x" * 9000, 1, 1), Hop("sdk", "old", 1, 2**64 - 1))),
        "unsampled": Traced(0, PARENT[:-1] + "0"),
        "invalid": Traced(0, "00-7"),
        "unreadable": {"a": 1},
        "nil": None,
    }

    def work() -> None:
        with RunningAgent(service, tmp_path / "agent.sock", "--url", router.url) as agent:
            process = agent.client(key=KEY)
            for number, (name, context) in enumerate(contexts.items()):
                process.ask(AgentMsg.ACQUIRE, (*astuple(Acquire(number, name, 30_000, 0)), context))

    await router.start()
    try:
        await asyncio.to_thread(work)
    finally:
        await router.stop()
    assert router.contexts == [(Kind.ACQUIRE, "good", PARENT, "a=b"), (Kind.ACQUIRE, "large", PARENT, "")]


def test_metrics_count_operations_of_processes(
    service: LocalCluster, tmp_path: Path, name: str, collector: OtlpReceiver
) -> None:
    options = ("--metrics", "127.0.0.1:0", "--otlp-endpoint", collector.url)
    with (
        RunningAgent(service, tmp_path / "agent.sock", *options, OTEL_BSP_SCHEDULE_DELAY="20") as agent,
        holdfast.sync.connect(f"holdfast+unix://{agent.path}", agent.key, telemetry=Observed().telemetry) as client,
    ):
        lock = client.lock(name)
        for _ in range(2):
            lock.acquire().release()
        assert scrape(agent)["locks_idle"] == 1
        lock.acquire()
        assert scrape(agent).items() >= {
            "grants_total upstream": 2, "grants_total local": 1, "locks_held": 1, "locks_delegated": 1, "locks_idle": 0,
            "processes": 1, "connections process": 1, "upstream_connected": 1, "losses_total forced": 0,
        }.items()  # fmt: skip
        wait_until(lambda: len(spans_in(collector)) == 5, "spans")
        acquires = spans_in(collector)[::2]
        assert [attribute(span, "holdfast.agent.local").bool_value for span in acquires] == [False, False, True]
        assert {attribute(span, "holdfast.tenant").string_value for span in spans_in(collector)} == {"default"}

        waiter = agent.client()
        waiter.send(AgentMsg.ACQUIRE, (*astuple(Acquire(1, name, 30_000, 60_000)), Traced(0, PARENT)))
        wait_until(lambda: scrape(agent).items() >= {"waiters": 1, "recalls_total": 1}.items(), "a recall")
        waiter.close()
        wait_until(lambda: len(spans_in(collector)) == 6, "the waiter's span")
        assert attribute(spans_in(collector)[-1], "holdfast.outcome").string_value == "cancelled"

        client.force_release(name)
        assert lock.lost.wait(20)
        for _ in range(5):
            client.get(f"{name}/free", cache=True)
        now = scrape(agent)
        assert (now["losses_total forced"], now["locks_held"], now["connections tunnel"]) == (1, 0, 1)
        assert 0 < now["cache_reads_total hit"] == 5 - now["cache_reads_total miss"] < 5
        assert "holdfast_event_loop_late_seconds_count" in now


@pytest.mark.long
def test_telemetry_survives_a_reload(service: LocalCluster, tmp_path: Path, name: str, collector: OtlpReceiver) -> None:
    config = tmp_path / "agent.toml"
    config.write_text('[agent]\nmetrics = "127.0.0.1:0"')
    options = ("--config", str(config), "--otlp-endpoint", collector.url)
    with RunningAgent(service, tmp_path / "agent.sock", *options, program=HOLDFAST) as agent:
        holder, waiter = agent.client(), agent.client()
        token, _ = holder.acquire(name)
        holder.ask(AgentMsg.GET, f"{name}/free")
        asked = waiter.send(AgentMsg.ACQUIRE, (*astuple(Acquire(1, name, 30_000, 90_000)), Traced(0, PARENT)))
        kept = {"waiters": 1, "grants_total upstream": 1, "recalls_total": 1, "cache_reads_total miss": 1}.items()
        wait_until(lambda: scrape(agent).items() >= kept, "a waiter")
        config.write_text(f'[agent]\nmetrics = "{address_of(agent)}"')
        agent.reload()
        assert scrape(agent).items() >= kept
        assert [attribute(span, "holdfast.outcome").string_value for span in spans_in(collector)] == ["reloaded"]
        assert attribute(spans_in(collector)[0], "holdfast.tenant").string_value == "default"

        config.write_text(f'[agent]\nmetrics = "127.0.0.1:{urlsplit(collector.url).port}"')
        agent.reload()
        assert "cannot start telemetry" in agent.said()
        holder.release(name, token)
        assert decode_held(waiter.answer(asked)).token > token


def test_with_tls_scrapers_need_a_certificate(service: LocalCluster, tmp_path: Path) -> None:
    make_certificates(tmp_path, "test", [])
    files = {"cert": "router", "key": "router-key", "ca": "authority"}
    options = [f"--tls-{option}={tmp_path / file}.pem" for option, file in files.items()]
    with RunningAgent(service, tmp_path / "agent.sock", "--metrics", "127.0.0.1:0", *options) as agent:
        tls = ssl.create_default_context(cafile=tmp_path / "authority.pem")
        with pytest.raises(OSError):  # noqa: PT011 - an alert or a closed connection, whichever comes first
            scrape(agent, tls)
        tls.load_cert_chain(tmp_path / "client.pem", tmp_path / "client-key.pem")
        assert any(name.startswith("holdfast_certificate_expiry") for name in scrape(agent, tls))


WITHOUT_THE_EXTRA = "import sys; sys.modules['opentelemetry'] = None; from holdfast.cli import main; sys.exit(main())"


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ("--metrics 0.0.0.0:0", "--plaintext"),
        ("--metrics 127.0.0.1:0 --tls-cert agent.pem", "must be given together"),
        ("--metrics 127.0.0.1:{port} --plaintext", "cannot listen"),
        ("--metrics 127.0.0.1:0", "pip install"),
        ("--otlp-endpoint http://127.0.0.1:{port}", "pip install"),
    ],
)
@pytest.mark.long
def test_fatal_errors_are_logged(
    service: LocalCluster, tmp_path: Path, collector: OtlpReceiver, options: str, told: str
) -> None:
    program = [sys.executable, "-c", WITHOUT_THE_EXTRA] if told == "pip install" else [HOLDFAST]
    path = tmp_path / "agent.sock"
    done = subprocess.run(
        [*program, "agent", "--listen", str(path), *options.format(port=urlsplit(collector.url).port).split()],
        env={**os.environ, **service.environment}, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    first, *_, last = map(json.loads, done.stderr.splitlines())
    code = 69 if told == "cannot listen" else 78
    assert (first["event"], last["event"], done.returncode) == ("the server starts", "the server ends", code)
    assert told in last["why"]
    assert not path.exists()


def test_agent_is_ready_once_it_has_reached_a_router(service: LocalCluster, tmp_path: Path) -> None:
    with socket.socket() as router:
        router.bind(("127.0.0.1", 0))
        url = f"holdfast://127.0.0.1:{router.getsockname()[1]}"
        with RunningAgent(service, tmp_path / "agent.sock", "--metrics", "127.0.0.1:0", HOLDFAST_URL=url) as agent:
            probe = f"http://{address_of(agent)}/readyz"
            refused = httpx.get(probe, timeout=20)
            assert (refused.status_code, "cannot reach a router" in refused.text) == (503, True)
            router.listen()
            assert httpx.get(probe, timeout=20).status_code == 200
