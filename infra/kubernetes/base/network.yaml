# Generated from infra/helm by 'make manifests'. To change it, use an overlay.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: holdfast-node
spec:
  podSelector:
    matchLabels:
      app: holdfast-node
  policyTypes:
  - Ingress
  ingress:
  - from:
    - podSelector:
        matchExpressions:
        - key: app
          operator: In
          values:
          - holdfast-node
          - holdfast-router
    ports:
    - port: 7001
    - port: 7302
      endPort: 7364
  - from:
    - podSelector:
        matchLabels:
          app: holdfast-updater
    ports:
    - port: 7004
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: holdfast-router
spec:
  podSelector:
    matchLabels:
      app: holdfast-router
  policyTypes:
  - Ingress
  ingress:
  - ports:
    - port: 8420
    - port: 8421
    - port: 8422
    - port: 8423
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: holdfast-metrics
spec:
  podSelector:
    matchExpressions:
    - key: app
      operator: In
      values:
      - holdfast-node
      - holdfast-agent
  policyTypes:
  - Ingress
  ingress:
  - from:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
    ports:
    - port: 7002
    - port: 7003
