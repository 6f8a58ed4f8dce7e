global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [/tmp/holdfast.rules]

scrape_configs:
  - job_name: holdfast-router
    authorization:
      credentials_file: /keys/operator_key
    static_configs:
      - targets: ["router-1:8421", "router-2:8421"]
  - job_name: holdfast-node
    static_configs:
      - targets: ["node-1:7002", "node-2:7002", "node-3:7002"]
    dns_sd_configs: # node-4 is optional, so it is a target only while it runs
      - {names: [node-4], type: A, port: 7002}
  - job_name: collector
    honor_labels: true
    static_configs:
      - targets: ["collector:8889"]
