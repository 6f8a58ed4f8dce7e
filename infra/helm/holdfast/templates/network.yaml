{{- $name := include "holdfast.name" . -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "holdfast.metadata" (list . "-node") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app: {{ $name }}-node}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - key: app
                operator: In
                values: [{{ $name }}-node, {{ $name }}-router{{ if .Values.init.before }}, {{ $name }}-init{{ end }}]
      ports:
        - {port: 7001}
        - {port: 7302, endPort: 7364} # further processes, which keep running after node.processes is lowered
    - from:
        - podSelector:
            matchLabels: {app: {{ $name }}-updater}
      ports:
        - {port: 7004}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "holdfast.metadata" (list . "-router") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app: {{ $name }}-router}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: 8420}
        - {port: 8421}
        - {port: 8422}
        - {port: 8423}
---
# Admit Prometheus. No other network client may connect to an agent.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "holdfast.metadata" (list . "-metrics") | nindent 2 }}
spec:
  podSelector:
    matchExpressions:
      - {key: app, operator: In, values: [{{ $name }}-node, {{ $name }}-agent]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote .Values.monitors.namespace }}}
      ports:
        - {port: 7002}
        - {port: 7003}
