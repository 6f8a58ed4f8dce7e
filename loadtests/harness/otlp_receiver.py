"""An OTLP/HTTP receiver that runs in threads of the current process."""

from __future__ import annotations

import threading
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.metrics.v1.metrics_pb2 import Metric
from opentelemetry.proto.resource.v1.resource_pb2 import Resource
from opentelemetry.proto.trace.v1.trace_pb2 import Span


class OtlpReceiver:
    """A receiver that stores the request bodies, and decodes them only on demand."""

    def __init__(self) -> None:
        bodies = self._bodies = defaultdict[str, list[bytes]](list)

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                bodies[self.path].append(self.rfile.read(int(self.headers["Content-Length"])))
                self.send_response_only(200)
                self.send_header("Content-Length", "0")
                self.end_headers()

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self._server.server_port}"
        threading.Thread(target=self._server.serve_forever, args=(0.1,), daemon=True).start()

    def spans(self) -> list[tuple[str, Span]]:
        """Return all received spans, each with the name of its service."""
        return [
            (_service(source.resource), span)
            for body in self._bodies["/v1/traces"]
            for source in ExportTraceServiceRequest.FromString(body).resource_spans
            for scope in source.scope_spans
            for span in scope.spans
        ]

    def metrics(self) -> list[tuple[str, Metric]]:
        return [
            (_service(source.resource), metric)
            for body in self._bodies["/v1/metrics"]
            for source in ExportMetricsServiceRequest.FromString(body).resource_metrics
            for scope in source.scope_metrics
            for metric in scope.metrics
        ]

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


def _service(resource: Resource) -> str:
    return next(each.value.string_value for each in resource.attributes if each.key == "service.name")
