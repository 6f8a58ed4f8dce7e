{{- if .Values.monitors.enabled -}}
{{- $rules := .Files.Get "monitoring/rules.yaml" -}}
{{- with .Values.monitors.runbooksUrl -}}
{{- $rules = replace "runbook: docs/operations/runbooks.md" (print "runbook_url: " .) $rules -}}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "holdfast.metadata" (list . "" (.Values.monitors.labels | default dict)) | nindent 2 }}
spec:
  {{- (fromYaml $rules).spec | toYaml | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "holdfast.metadata" (list . "-dashboards" (dict "grafana_dashboard" "1")) | nindent 2 }}
data:
  {{- (.Files.Glob "monitoring/dashboards/*.json").AsConfig | nindent 2 }}
{{- end }}
