{{/* The labels that the rules and dashboards expect. Arguments: the role, and the source of the label "instance". */}}
{{- define "holdfast.scrape" -}}
interval: 15s
relabelings:
  - {sourceLabels: [__meta_kubernetes_{{ last . }}], targetLabel: instance}
  - {replacement: holdfast-{{ first . }}, targetLabel: job}
{{- end -}}

{{/* Where Prometheus finds the CA. */}}
{{- define "holdfast.scrapeAuthority" -}}
{{- if eq .Values.tls.layout "certify" -}}
configMap: {name: {{ include "holdfast.name" . }}-authority, key: authority.pem}
{{- else -}}
secret: {name: {{ include "holdfast.tlsSecret" (list . "prometheus") }}, key: ca.crt}
{{- end -}}
{{- end -}}

{{- if .Values.monitors.enabled -}}
{{- $name := include "holdfast.name" . -}}
{{- $labels := .Values.monitors.labels | default dict -}}
{{- $secret := include "holdfast.tlsSecret" (list . "prometheus") -}}
{{- $keys := include "holdfast.tlsKeys" (list . "client") | fromJson -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "holdfast.metadata" (list . "-router" $labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {app: {{ $name }}-router}
  endpoints:
    - port: http
      {{- include "holdfast.scrape" (list "router" "pod_name") | nindent 6 }}
      scheme: https
      authorization:
        credentials: {name: {{ include "holdfast.keysSecret" . }}, key: operator_key}
      tlsConfig:
        serverName: {{ $name }}-router
        ca:
          {{- include "holdfast.scrapeAuthority" . | nindent 10 }}
        {{- if hasKey (.Values.router.settings | default dict) "tls-client-ca" }}
        cert:
          secret: {name: {{ $secret }}, key: {{ $keys.cert }}}
        keySecret: {name: {{ $secret }}, key: {{ $keys.key }}}
        {{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "holdfast.metadata" (list . "-node" $labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {app: {{ $name }}-node}
  podMetricsEndpoints:
    - port: metrics
      {{- include "holdfast.scrape" (list "node" "pod_name") | nindent 6 }}
      scheme: https
      tlsConfig:
        serverName: node.holdfast
        ca:
          {{- include "holdfast.scrapeAuthority" . | nindent 10 }}
        cert:
          secret: {name: {{ $secret }}, key: {{ $keys.cert }}}
        keySecret: {name: {{ $secret }}, key: {{ $keys.key }}}
{{- if .Values.agent.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "holdfast.metadata" (list . "-agent" $labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {app: {{ $name }}-agent}
  podMetricsEndpoints:
    - port: metrics
      {{- include "holdfast.scrape" (list "agent" "pod_node_name") | nindent 6 }}
{{- end }}
{{- end }}
