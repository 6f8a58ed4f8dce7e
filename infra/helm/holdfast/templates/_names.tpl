{{/*
The prefix of all names. A Service's name starts with a letter and has no dots, and that of a StatefulSet or CronJob has
at most 52 characters. Release names have none of these limits.
*/}}
{{- define "holdfast.name" -}}
{{- $name := ternary .Release.Name (print "holdfast-" .Release.Name) (hasPrefix "holdfast" .Release.Name) -}}
{{- if or (gt (len $name) 40) (contains "." $name) -}}
{{- $name = print ($name | replace "." "-" | trunc 31) "-" (sha256sum $name | trunc 8) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* The name and labels of an object. Arguments: the root, the name's suffix, and optionally more labels. */}}
{{- define "holdfast.metadata" -}}
{{- $ := first . -}}
{{- $labels := dict "app.kubernetes.io/name" "holdfast" "app.kubernetes.io/instance" $.Release.Name -}}
{{- range slice . 2 }}{{ $labels = merge $labels . }}{{ end -}}
name: {{ include "holdfast.name" $ }}{{ index . 1 }}
namespace: {{ quote $.Release.Namespace }}
labels: {{ toJson $labels }}
{{- end -}}

{{- define "holdfast.tokenSecret" -}}
{{ .Values.tokenSecret | default (print (include "holdfast.name" .) "-join") | quote }}
{{- end -}}

{{- define "holdfast.keysSecret" -}}
{{ .Values.keysSecret | default (print (include "holdfast.name" .) "-keys") | quote }}
{{- end -}}

{{/* The Secret with a certificate. Arguments: the root, and "node", "router" or "prometheus". */}}
{{- define "holdfast.tlsSecret" -}}
{{- $ := first . -}}
{{ get $.Values.tls (print (last .) "Secret") | default (print (include "holdfast.name" $) "-" (last .) "-tls") | quote }}
{{- end -}}

{{/* The keys of such a Secret, as JSON. Arguments: the root, and the name that "holdfast certs" gives the certificate. */}}
{{- define "holdfast.tlsKeys" -}}
{{- if eq (first .).Values.tls.layout "certify" -}}
{{ dict "cert" (print (last .) ".pem") "key" (print (last .) "-key.pem") "ca" "authority.pem" | toJson }}
{{- else -}}
{{ dict "cert" "tls.crt" "key" "tls.key" "ca" "ca.crt" | toJson }}
{{- end -}}
{{- end -}}

{{/* The address of each node, separated by commas. */}}
{{- define "holdfast.nodes" -}}
{{- $service := print (include "holdfast.name" .) "-node" -}}
{{- range until (int .Values.node.replicas) }}{{ if . }},{{ end }}{{ $service }}-{{ . }}.{{ $service }}:7001{{ end -}}
{{- end -}}
