# Generated from infra/helm by 'make manifests'. To change it, use an overlay.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: holdfast-node
spec:
  selector:
    matchLabels:
      app: holdfast-node
  podMetricsEndpoints:
  - port: metrics
    interval: 15s
    relabelings:
    - sourceLabels:
      - __meta_kubernetes_pod_name
      targetLabel: instance
    - replacement: holdfast-node
      targetLabel: job
    scheme: https
    tlsConfig:
      serverName: node.holdfast
      ca:
        configMap:
          name: holdfast-authority
          key: authority.pem
      cert:
        secret:
          name: holdfast-prometheus-tls
          key: client.pem
      keySecret:
        name: holdfast-prometheus-tls
        key: client-key.pem
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: holdfast-agent
spec:
  selector:
    matchLabels:
      app: holdfast-agent
  podMetricsEndpoints:
  - port: metrics
    interval: 15s
    relabelings:
    - sourceLabels:
      - __meta_kubernetes_pod_node_name
      targetLabel: instance
    - replacement: holdfast-agent
      targetLabel: job
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: holdfast-router
spec:
  selector:
    matchLabels:
      app: holdfast-router
  endpoints:
  - port: http
    interval: 15s
    relabelings:
    - sourceLabels:
      - __meta_kubernetes_pod_name
      targetLabel: instance
    - replacement: holdfast-router
      targetLabel: job
    scheme: https
    authorization:
      credentials:
        name: holdfast-keys
        key: operator_key
    tlsConfig:
      serverName: holdfast-router
      ca:
        configMap:
          name: holdfast-authority
          key: authority.pem
