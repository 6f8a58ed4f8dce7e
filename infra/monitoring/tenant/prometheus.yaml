# A Prometheus configuration for one tenant, here "shop". It needs only an API key of that tenant without a name prefix:
#   holdfast key create prometheus --tenant shop --role read > holdfast-key
# Import dashboard.json into Grafana 12.0.2 or later to see the result.
global: {scrape_interval: 15s}
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: holdfast-tenant
    scheme: https
    authorization: {credentials_file: holdfast-key}
    # If the routers require a client certificate, add "cert_file: tenant.pem, key_file: tenant-key.pem".
    tls_config: {ca_file: authority.pem}
    # Every router returns the figures of the whole cluster, so the load balancer's address is enough. If you list
    # several routers, use "max without (instance)" in your own queries, as the dashboard does.
    static_configs: [{targets: ["router.example:8421"]}]
