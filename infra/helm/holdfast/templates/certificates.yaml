{{- if .Values.tls.issuerRef -}}
{{- $cluster := .Values.cluster -}}
{{- if ne .Values.tls.layout "standard" }}
{{- fail (print "tls.layout must be standard for tls.issuerRef, got " .Values.tls.layout) }}
{{- end -}}
{{- $service := print (include "holdfast.name" .) "-router" -}}
{{- $inside := print $service "." .Release.Namespace -}}
{{- $hosts := list (printf "router.%s.holdfast" $cluster) $service $inside (print $inside ".svc") -}}
{{- $hosts = concat $hosts (list (print $inside ".svc." .Values.tls.clusterDomain) "localhost") (.Values.tls.hosts | default list) -}}
{{- $roles := dict "node" (list (printf "node.%s.holdfast" $cluster) "node.holdfast") "router" $hosts -}}
{{- if .Values.monitors.enabled }}{{ $_ := set $roles "prometheus" (list "prometheus.holdfast") }}{{ end -}}
{{- range $role, $names := $roles }}
{{- $addresses := list }}
{{- range $names }}{{ if regexMatch "^[0-9.]+$|:" . }}{{ $addresses = append $addresses . }}{{ end }}{{ end }}
{{- range $addresses }}{{ $names = without $names . }}{{ end }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "holdfast.metadata" (list $ (print "-" $role)) | nindent 2 }}
spec:
  secretName: {{ include "holdfast.tlsSecret" (list $ $role) }}
  issuerRef: {{ toJson $.Values.tls.issuerRef }}
  dnsNames: {{ toJson (uniq $names) }}
  {{- with $addresses }}
  ipAddresses: {{ toJson . }}
  {{- end }}
  usages: [digital signature, client auth{{ if ne $role "prometheus" }}, server auth{{ end }}]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
{{- end }}
{{- end }}
