# An OpenTelemetry Collector for Holdfast's servers and the programs that use its SDK.
# Traces are forwarded to $TRACES_ENDPOINT (OTLP over HTTP). Prometheus scrapes the programs' metrics on port 8889.
receivers:
  otlp:
    protocols:
      grpc: {endpoint: "0.0.0.0:4317"}
      http: {endpoint: "0.0.0.0:4318"}

processors:
  memory_limiter: {check_interval: 1s, limit_mib: 400}
  # Prometheus scrapes the servers directly, so their metrics are dropped here to avoid counting them twice.
  filter/servers:
    error_mode: ignore
    metrics:
      metric:
        - IsMatch(resource.attributes["service.name"], "^holdfast-(node|router|agent)$$")
  batch: {}

exporters:
  otlphttp: {endpoint: "${env:TRACES_ENDPOINT}"}
  prometheus: {endpoint: "0.0.0.0:8889", enable_open_metrics: true}

service:
  pipelines:
    traces:
      receivers: [otlp]
      processors: [memory_limiter, batch]
      exporters: [otlphttp]
    metrics:
      receivers: [otlp]
      processors: [memory_limiter, filter/servers, batch]
      exporters: [prometheus]
