"""The agent's metrics and spans (``docs/reference/agent.md``). This module requires the ``telemetry`` extra.

Counters keep their values across a reload, although OTLP reports them with a new start time. The span of an acquire
that is waiting then ends with the outcome ``reloaded``.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from time import time_ns
from typing import TYPE_CHECKING, Any, Final

from opentelemetry.metrics import Observation
from opentelemetry.trace import Span, SpanKind, Tracer
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from holdfast.core.trace import TraceContext
from holdfast.otel import context_of, end_span
from holdfast_common.protocol.frames import Reason
from holdfast_common.protocol.security.api_keys import split_key
from holdfast_common.protocol.security.tls import Certificates, TlsFiles, TlsUnusable, watch_certificates
from holdfast_common.protocol.text.addresses import split_address
from holdfast_common.servers.expiry import Source, warn_of_expiry
from holdfast_common.servers.settings import SettingError
from holdfast_common.servers.startup import cannot_listen, require_plaintext
from holdfast_common.servers.telemetry import TraceBudget
from holdfast_common.servers.telemetry.metrics import Instruments, Observations
from holdfast_common.servers.telemetry.metrics_server import MetricsServer

from .own_lock import OwnLock
from .server import KEYS_MAX, AgentServer

if TYPE_CHECKING:
    from holdfast_common.servers.telemetry.otlp import Otlp

SCOPE: Final = "holdfast.agent"
FLUSH_S: Final = 0.5
"""The longest time that a reload waits for the collector to accept the spans."""

_GAUGES: Final = {
    "processes": "Processes that are connected or hold locks",
    "locks_held": "Locks that processes hold",
    "locks_delegated": "Locks that the service has delegated to the agent, in use or idle",
    "locks_idle": "Delegated locks that wait for the next process",
    "waiters": "Acquires that have no response yet",
    "upstream_connected": "1 while there is a connection to a router",
}
_COUNTERS: Final = {
    "recalls": "Delegated locks that the service recalled for another client",
    "upstream_operations": "Acquires and releases that went to the service",
    "upstream_disconnects": "Connections to routers that were lost",
}
_LABELLED_COUNTERS: Final = (
    ("grants", "source", ("local", "upstream"), "Locks granted to processes, by `source`: `local` or `upstream`"),
    ("cache_reads", "result", ("hit", "miss"), "Lookups in the cache of free locks, by `result`: `hit` or `miss`"),
    ("losses", "reason", ("expired", "stolen", "forced", "released"), "Locks that processes lost, by `reason`"),
)
"""The counters that have an extra label.

Each has a name, the label, the label values that are exported even while their count is 0, and a description.
"""

log = logging.getLogger(SCOPE)


class AgentMetrics:
    """The agent's metrics. They are copied from its counters at collection time, so they add no cost to requests."""

    def __init__(self, server: AgentServer, certificates: Sequence[Source]) -> None:
        self._server = server
        self._counts_by_key: Mapping[str, Counter[str]] = {}
        self.instruments = Instruments(SCOPE, KEYS_MAX * len(Reason), lambda: certificates, self._collect)
        self.instruments.gauge(
            "agent.connections",
            self._connections,
            "Open connections, by `kind`: `process` (agent protocol) or `tunnel` (forwarded to a router)",
        )
        for name, description in _GAUGES.items():
            self.instruments.gauge(f"agent.{name}", partial(self._by_key, name), description)
        for name, description in _COUNTERS.items():
            self.instruments.counter(f"agent.{name}", partial(self._by_key, name), description)
        for name, label, values, description in _LABELLED_COUNTERS:
            self.instruments.counter(f"agent.{name}", partial(self._by_label, name, label, values), description)

    def _collect(self) -> None:
        """Compute the current value of each metric for each API key id."""
        keys: defaultdict[str, Counter[str]] = defaultdict(Counter)
        by_upstream = {}
        for key, transport in self._server.transports.items():
            if transport.welcome is None and transport.refusal is not None:
                continue
            # Until a router has accepted a key, it is an arbitrary string from a process and must not become a label.
            parts = split_key(key) if transport.welcome is not None else None
            upstream = transport.upstream
            counts = by_upstream[upstream] = keys[parts[0] if parts else "unverified"]
            counts.update(upstream.event_counts)
            counts["grants.local"] += upstream.local_grant_count
            counts["grants.upstream"] += upstream.grant_count - upstream.local_grant_count
            counts.update(
                upstream_operations=upstream.operations, upstream_connected=int(transport.core.connected),
                recalls=upstream.idle_locks.recalls, locks_idle=len(upstream.idle_locks),
                locks_delegated=len(upstream.idle_locks),
            )  # fmt: skip
        for process in self._server.agent.processes.values():
            by_upstream[process.upstream]["processes"] += 1
            for waiter in process.acquiring.values():
                by_upstream[waiter.upstream]["waiters"] += 1
            for lock in process.held.values():
                if not lock.is_lost:
                    is_delegated = isinstance(lock, OwnLock) and lock.hold.is_delegated
                    by_upstream[lock.upstream].update(locks_held=1, locks_delegated=int(is_delegated))
        self._counts_by_key = keys

    def _connections(self) -> Observations:
        return (Observation(count, {"kind": kind}) for kind, count in self._server.connection_counts().items())

    def _by_key(self, name: str) -> Observations:
        return (Observation(counts[name], {"key": key}) for key, counts in self._counts_by_key.items())

    def _by_label(self, name: str, label: str, values: tuple[str, ...]) -> Observations:
        """Yield a counter for each API key and label value, including the ``values`` whose count is still 0."""
        for key, counts in self._counts_by_key.items():
            seen = (each.partition(".")[2] for each in counts if each.startswith(f"{name}."))
            for value in {*values, *seen}:
                yield Observation(counts[f"{name}.{value}"], {"key": key, label: value})


class AgentSpan:
    def __init__(self, span: Span, context: TraceContext, open_spans: set[AgentSpan]) -> None:
        self._span = span
        self.context = context
        self._open_spans = open_spans
        open_spans.add(self)

    def end(self, error: BaseException | None = None, token: int = 0, *, local: bool = False) -> None:
        if self in self._open_spans:
            self._open_spans.remove(self)
            self._span.set_attribute("holdfast.agent.local", local)
            end_span(self._span, time_ns(), error, token)

    def abandon(self, outcome: str) -> None:
        """End the span of a request that will get no response."""
        if self in self._open_spans:
            self._open_spans.remove(self)
            self._span.set_attribute("holdfast.outcome", outcome)
            self._span.end()


class AgentTracer:
    """Creates spans for the requests that processes have sampled, at most ``per_second`` per tenant."""

    def __init__(self, otlp: Otlp, tracer: Tracer, per_second: int) -> None:
        self._otlp = otlp
        self._tracer = tracer
        self._budget = TraceBudget(per_second)
        self._open_spans: set[AgentSpan] = set()

    def start(self, operation: str, name: str, tenant: int, tenant_id: str, parent: TraceContext) -> AgentSpan | None:
        if not self._budget.take(tenant, parent.at_ms / 1000):
            return None
        headers = {"traceparent": parent.traceparent, "tracestate": parent.tracestate}
        title = f"agent {operation}"
        attributes = {"rpc.system.name": "holdfast", "rpc.method": operation, "holdfast.lock.name": name}
        if tenant_id:
            attributes["holdfast.tenant"] = tenant_id
        parent_context = TraceContextTextMapPropagator().extract(headers)
        span = self._tracer.start_span(title, parent_context, SpanKind.SERVER, attributes)
        context = context_of(span, "agent", title, parent.at_ms, parent.hops)
        return AgentSpan(span, context, self._open_spans) if context is not None else None

    async def flush(self) -> None:
        """Export all spans before a reload.

        The spans of waiting acquires are ended first. Otherwise the routers' spans would have no parent.
        """
        for span in [*self._open_spans]:
            span.abandon("reloaded")
        thread = threading.Thread(target=self._otlp.flush_spans, name="otlp", daemon=True)
        # Start the thread from a pool thread, so that it inherits the pool's blocked signals.
        await asyncio.to_thread(thread.start)
        await asyncio.to_thread(thread.join, FLUSH_S)


class AgentTelemetry:
    """The agent's metrics server and exporters. The constructor raises :class:`SettingError` if ``values`` are
    invalid."""

    def __init__(self, server: AgentServer, values: Mapping[str, Any], otlp: Otlp | None) -> None:
        self._address = values["metrics"]
        self._tls = _metrics_certificates(values) if self._address else None
        self._certificates = [each for each in (self._tls, server.trust_store) if each is not None]
        self._instruments = AgentMetrics(server, self._certificates).instruments
        self._metrics_server = MetricsServer(self._instruments, self._tls, server.routers.reachability_error)
        self._tasks: list[asyncio.Task[None]] = []
        self._otlp = otlp
        self._tracer: AgentTracer | None = None
        if otlp is not None:
            # Spans that are never exported would leave the routers' spans without a parent.
            if (tracer := otlp.tracer()) is not None:
                server.agent.tracer = self._tracer = AgentTracer(otlp, tracer, values["trace_rate"])
            otlp.send_metrics(self._instruments)

    async def listen(self) -> None:
        if self._certificates:
            watching = watch_certificates(
                self._certificates,
                now=asyncio.Event(),
                on_loaded=lambda: log.info("certificates were read again"),
                on_error=lambda reason: log.error("certificates cannot be used", extra={"why": reason}),
            )
            self._tasks = [asyncio.create_task(watching), asyncio.create_task(warn_of_expiry(self._certificates, log))]
        if not self._address:
            return
        try:
            await self._metrics_server.listen(*split_address(self._address, port_min=0))
        except (OSError, UnicodeError) as error:
            raise cannot_listen(self._address, error) from None
        log.info("the agent serves metrics", extra={"address": self._metrics_server.address})

    def check(self, values: Mapping[str, Any]) -> None:
        """Raise :class:`SettingError` if a reload with ``values`` would lose the metrics port's certificates."""
        new_tls = _metrics_certificates(values) if values["metrics"] else None
        if new_tls is not None and self._tls is not None and new_tls.files == self._tls.files:
            try:
                self._tls.refresh(force=True)
            except TlsUnusable as error:
                raise SettingError(f"--metrics: {error}") from None

    async def flush(self) -> None:
        if self._tracer is not None:
            await self._tracer.flush()

    async def close(self) -> None:
        self._metrics_server.close()
        for task in self._tasks:
            task.cancel()
        if self._otlp is not None:
            await self._otlp.close()
        self._instruments.close()


def _metrics_certificates(values: Mapping[str, Any]) -> Certificates | None:
    """Return the certificates for the metrics port. A non-local port requires TLS unless the operator allows plain
    text."""
    files = values["tls_cert"], values["tls_key"], values["tls_ca"]
    if any(files) and not all(files):
        raise SettingError("--tls-cert, --tls-key and --tls-ca must be given together")
    try:
        if all(files):
            return Certificates(TlsFiles(*files))
        require_plaintext(values["metrics"], allowed=values["plaintext"])
    except (TlsUnusable, ValueError) as error:
        raise SettingError(f"--metrics: {error}") from None
    return None
