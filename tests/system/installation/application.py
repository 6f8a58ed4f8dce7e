"""An application that has its own OpenTelemetry and gRPC packages, and takes locks with both. Run it in a cluster."""

from __future__ import annotations

import os
import pkgutil
from importlib import import_module

import grpc
from google.protobuf.duration_pb2 import Duration
from opentelemetry import metrics, trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import holdfast.sync
import holdfast.v1
from holdfast.v1 import locks_pb2, locks_pb2_grpc, types_pb2


def lock_with_telemetry() -> int:
    """Take a lock with the SDK, check that the application's providers receive it, and return its token."""
    exporter, reader, provider = InMemorySpanExporter(), InMemoryMetricReader(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    metrics.set_meter_provider(MeterProvider([reader]))
    with holdfast.sync.connect() as client, trace.get_tracer("shop").start_as_current_span("checkout") as parent:
        with client.lock("application") as lock:
            token = lock.token
            assert client.get("application").holders[0].token == token
        job = f"billing/{token}"  # The program runs several times on the same data.
        client.once(job, schedule="0 6 * * mon-fri", timezone="Europe/Berlin").acquire().done()
        (resource,) = reader.get_metrics_data().resource_metrics
    assert any(each.name.startswith("holdfast.client.") for scope in resource.scope_metrics for each in scope.metrics)
    assert any(span.parent == parent.get_span_context() for span in exporter.get_finished_spans())
    return token


def lock_over_grpc() -> int:
    """Take and release a lock with the stubs, and return its token."""
    for module in pkgutil.iter_modules(holdfast.v1.__path__, "holdfast.v1."):
        import_module(module.name)
    options = {"metadata": [("authorization", f"Bearer {os.environ['HOLDFAST_API_KEY']}")], "timeout": 60}
    with grpc.insecure_channel(os.environ["HOLDFAST_GRPC"]) as channel:
        locks = locks_pb2_grpc.LockServiceStub(channel)
        request = locks_pb2.AcquireRequest(name="application", ttl=Duration(seconds=60), wait=Duration(seconds=30))
        grant = locks.Acquire(request, **options).grant
        locks.Release(locks_pb2.ReleaseRequest(grant=types_pb2.GrantRef(lock_id=grant.lock_id)), **options)
    return grant.token


if __name__ == "__main__":
    assert lock_with_telemetry() < lock_over_grpc()
