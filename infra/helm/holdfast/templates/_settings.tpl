{{/* A role's table in holdfast.toml, as JSON. Arguments: the root and the role. */}}
{{- define "holdfast.settings" -}}
{{- $ := first . -}}
{{- $role := last . -}}
{{- $name := include "holdfast.name" $ -}}
{{- $table := dict -}}
{{- if eq $role "agent" -}}
  {{- $table = dict "url" (print "holdfasts://" $name "-router:8420") "ca" "/tls/authority.pem" -}}
  {{- /* "plaintext" is for the metrics port, which the network policy guards. */ -}}
  {{- $table = merge $table (dict "listen" "/run/holdfast/agent.sock" "mode" "666" "metrics" "[::]:7003" "plaintext" true) -}}
{{- else -}}
  {{- $table = dict "cluster" $.Values.cluster "join-token-file" "/join/token" -}}
  {{- range $setting, $file := include "holdfast.tlsKeys" . | fromJson -}}
    {{- $_ := set $table (print "tls-" $setting) (print "/tls/" $file) -}}
  {{- end -}}
{{- end -}}
{{- if eq $role "node" -}}
  {{- /* "holdfast init" asks every address in "join", so this lists the pods, and not their Service. */ -}}
  {{- $table = merge $table (dict "data" "/data/node" "join" (include "holdfast.nodes" $)) -}}
  {{- $table = merge $table (dict "listen" "[::]:7001" "metrics" "[::]:7002" "ready" "[::]:7004") -}}
  {{- if gt (int $.Values.node.processes) 1 }}{{ $_ := set $table "processes" $.Values.node.processes }}{{ end -}}
{{- else if eq $role "router" -}}
  {{- $table = merge $table (dict "listen" "[::]:8420" "join" (print $name "-node:7001")) -}}
{{- end -}}
{{- if $.Values.tracing.enabled -}}
  {{- $endpoint := required "tracing.endpoint must be your collector's URL, got none" $.Values.tracing.endpoint -}}
  {{- $_ := set $table "otlp-endpoint" $endpoint -}}
  {{- if eq $role "router" }}{{ $_ := set $table "trace-ratio" (float64 $.Values.tracing.ratio) }}{{ end -}}
{{- end -}}
{{- range $setting, $value := (get $.Values $role).settings }}{{ $_ := set $table $setting $value }}{{ end -}}
{{- toJson $table -}}
{{- end -}}

{{/* A role's ConfigMap. Arguments: the root and the role. JSON's strings, numbers and lists are valid TOML. */}}
{{- define "holdfast.configMap" -}}
{{- $text := printf "[%s]\n" (last .) -}}
{{- range $setting, $value := include "holdfast.settings" . | fromJson -}}
  {{- $text = printf "%s%s = %s\n" $text $setting (toRawJson $value) -}}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "holdfast.metadata" (list (first .) (print "-" (last .))) | nindent 2 }}
data:
  {{- dict "holdfast.toml" $text | toYaml | nindent 2 }}
{{- end -}}
