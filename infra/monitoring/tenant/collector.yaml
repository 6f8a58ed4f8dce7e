# Forwards the spans of one tenant, here "shop", to that tenant's own Jaeger or Tempo. The operator adds this file to the
# collector with a second --config option, after collector/config.yaml.
processors:
  filter/shop:
    error_mode: propagate
    traces:
      span: # the spans to drop, which include those without the attribute
        - attributes["holdfast.tenant"] != "shop"

exporters:
  otlphttp/shop: {endpoint: "https://traces.shop.example:4318"}

service:
  pipelines:
    traces/shop:
      receivers: [otlp]
      processors: [memory_limiter, filter/shop, batch]
      exporters: [otlphttp/shop]
