# Three nodes, two routers that share rate limits through Redis, and monitoring, on one machine and without TLS:
#   docker compose -f infra/docker/compose.yaml up --build
# The API keys are in the volume "keys":
#   docker compose -f infra/docker/compose.yaml run --rm --entrypoint cat form /keys/api_key
# To add a fourth node:
#   docker compose -f infra/docker/compose.yaml up --detach node-4

name: holdfast

# Docker keeps a container's whole output unless it is given a limit.
x-logging: &logging
  driver: json-file
  options: {max-size: 16m, max-file: "4"}

x-server: &server
  image: holdfast
  restart: unless-stopped
  logging: *logging
  stop_grace_period: 15s
  ulimits:
    nofile: 131072
  depends_on:
    volumes:
      condition: service_completed_successfully

x-node: &node
  <<: *server
  command: ["node", "run"]
  environment: &node-environment
    HOLDFAST_NODE_CLUSTER: compose
    HOLDFAST_NODE_JOIN: node-1:7001,node-2:7001,node-3:7001
    HOLDFAST_NODE_JOIN_TOKEN_FILE: /join/token
    HOLDFAST_NODE_PLAINTEXT: "true"
    HOLDFAST_NODE_DATA: /var/lib/holdfast/node
    HOLDFAST_NODE_PROCESSES: "1" # the number of nodes in each container
    HOLDFAST_NODE_METRICS: "[::]:7002"
    HOLDFAST_NODE_OTLP_ENDPOINT: http://collector:4318
  healthcheck:
    test: ["CMD", "python", "-c", "import os, socket; socket.create_connection((os.uname().nodename, 7001), 2)"]
    interval: 5s

x-router: &router
  <<: *server
  command: ["router"]
  environment:
    HOLDFAST_ROUTER_CLUSTER: compose
    HOLDFAST_ROUTER_JOIN: node-1:7001,node-2:7001,node-3:7001
    HOLDFAST_ROUTER_JOIN_TOKEN_FILE: /join/token
    HOLDFAST_ROUTER_PLAINTEXT: "true"
    HOLDFAST_REDIS_URL: redis://redis:6379
    HOLDFAST_ROUTER_OTLP_ENDPOINT: http://collector:4318
    HOLDFAST_ROUTER_RESP: "[::]:8423"
    HOLDFAST_ROUTER_TRACE_RATIO: "0.01"
  volumes: ["join:/join:ro"]

services:
  # Creates the join token, and hands over the volume "keys", which is owned by root at first.
  volumes:
    image: holdfast
    build:
      context: ../..
      dockerfile: infra/docker/Dockerfile
    logging: *logging
    user: "0"
    entrypoint: ["sh", "-ec"]
    command:
      - |
        chown 8420 /keys
        [ -s /join/token ] || python -c 'import secrets; print(secrets.token_hex())' >/join/token
    volumes: ["join:/join", "keys:/keys"]

  form:
    image: holdfast
    logging: *logging
    entrypoint: ["/form.sh", "/keys", "--groups", "2"]
    environment: *node-environment
    healthcheck: {disable: true}
    volumes: ["join:/join:ro", "keys:/keys", "./form.sh:/form.sh:ro"]
    depends_on: [node-1, node-2, node-3]

  node-1:
    <<: *node
    hostname: node-1
    volumes: ["node-1:/var/lib/holdfast", "join:/join:ro"]
  node-2:
    <<: *node
    hostname: node-2
    volumes: ["node-2:/var/lib/holdfast", "join:/join:ro"]
  node-3:
    <<: *node
    hostname: node-3
    volumes: ["node-3:/var/lib/holdfast", "join:/join:ro"]
  node-4:
    <<: *node
    profiles: [more]
    hostname: node-4
    volumes: ["node-4:/var/lib/holdfast", "join:/join:ro"]

  router-1:
    <<: *router
    ports: ["127.0.0.1:8420-8423:8420-8423"]
  router-2:
    <<: *router
    ports: ["127.0.0.1:8430-8433:8420-8423"]

  redis:
    image: redis:7-alpine
    restart: unless-stopped
    logging: *logging
    command: ["redis-server", "--save", "", "--appendonly", "no"]

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    logging: *logging
    user: "8420" # the owner of the file with the operator's key
    entrypoint: ["sh", "-c"]
    command:
      - >-
        sed '1,/^spec:/d' /etc/prometheus/rules.yaml > /tmp/holdfast.rules &&
        exec prometheus --config.file=/etc/prometheus/prometheus.yaml --storage.tsdb.path=/tmp/prometheus
        --storage.tsdb.retention.size=1GB --enable-feature=exemplar-storage
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yaml:/etc/prometheus/prometheus.yaml:ro
      - ../monitoring/rules.yaml:/etc/prometheus/rules.yaml:ro
      - keys:/keys:ro
    depends_on:
      form:
        condition: service_completed_successfully

  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    logging: *logging
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Editor # viewers cannot open traces
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /dashboards/holdfast-service.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
      GF_PLUGINS_PREINSTALL_DISABLED: "true"
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/datasources:/etc/grafana/provisioning/datasources:ro
      - ./grafana/dashboards:/etc/grafana/provisioning/dashboards:ro
      - ../monitoring/dashboards:/dashboards:ro

  collector:
    image: otel/opentelemetry-collector-contrib:0.131.0
    restart: unless-stopped
    logging: *logging
    command: ["--config=/etc/collector/config.yaml"]
    environment:
      TRACES_ENDPOINT: http://jaeger:4318
    ports: ["127.0.0.1:4317-4318:4317-4318"]
    volumes: ["../monitoring/collector/config.yaml:/etc/collector/config.yaml:ro"]

  jaeger:
    # Versions 2.8 to 2.16 find nothing for "error=true". Before an upgrade, check that Jaeger still serves the route
    # /api/traces, through which this Grafana searches.
    image: jaegertracing/jaeger:2.17.0
    restart: unless-stopped
    logging: *logging
    ports: ["127.0.0.1:16686:16686"]

volumes:
  node-1:
  node-2:
  node-3:
  node-4:
  join:
  keys:
