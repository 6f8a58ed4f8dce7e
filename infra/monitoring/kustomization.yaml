# The rules for the Prometheus operator, and the dashboards for the sidecar of Grafana's Helm chart.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - rules.yaml
configMapGenerator:
  - name: holdfast-dashboards
    files:
      - dashboards/holdfast-service.json
      - dashboards/holdfast-tenant.json
      - dashboards/holdfast-group.json
      - dashboards/holdfast-contention.json
    options:
      disableNameSuffixHash: true # otherwise Grafana would find a duplicate after each change
      labels: {grafana_dashboard: "1"}
