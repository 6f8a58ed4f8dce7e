{{/* The metadata of a server's pods. Arguments: the root and the role. */}}
{{- define "holdfast.podMetadata" -}}
{{- $ := first . -}}
{{- $values := get $.Values (last .) -}}
{{- /* A new checksum restarts the pods. Running nodes do not need the longer list of a cluster that grows. */ -}}
{{- $checksum := omit (include "holdfast.settings" . | fromJson) "join" | toJson | sha256sum -}}
labels: {{ merge (dict "app" (print (include "holdfast.name" $) "-" (last .))) ($values.podLabels | default dict) | toJson }}
annotations: {{ merge (dict "checksum/settings" $checksum) ($values.podAnnotations | default dict) | toJson }}
{{- end -}}

{{/* The fields that all pods share. Arguments: the root and the role's values. */}}
{{- define "holdfast.pod" -}}
enableServiceLinks: false
automountServiceAccountToken: false
{{- with (first .).Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with (last .).nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with (last .).tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end -}}

{{- define "holdfast.user" -}}
runAsNonRoot: true
runAsUser: 8420
runAsGroup: 8420
fsGroup: 8420
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end -}}

{{/* The fields that all containers share. Arguments: the root and the role's values. */}}
{{- define "holdfast.container" -}}
image: {{ toJson (first .).Values.image }}
imagePullPolicy: {{ (first .).Values.imagePullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- with (last .).resources }}
resources: {{ toJson . }}
{{- end }}
{{- with (last .).envFrom }}
envFrom: {{ toJson . }}
{{- end }}
{{- end -}}

{{/* The resources of all processes in a node's pod, as JSON. Argument: the values of "node". */}}
{{- define "holdfast.nodeResources" -}}
{{- $resources := deepCopy (.resources | default dict) -}}
{{- $processes := int .processes -}}
{{- if gt $processes 1 -}}
  {{- range $quantities := $resources -}}
    {{- range $resource, $quantity := $quantities -}}
      {{- $text := toJson $quantity | trimAll "\"" -}}
      {{- $unit := regexFind "[A-Za-z]*$" $text -}}
      {{- $_ := set $quantities $resource (print (mulf (trimSuffix $unit $text) $processes | toJson) $unit) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- toJson $resources -}}
{{- end -}}

{{/* The user's additions to a list, one on each line. */}}
{{- define "holdfast.items" -}}
{{- range . }}
- {{ toJson . }}
{{- end }}
{{- end -}}

{{/* A volume with the CA as authority.pem, for clients of the routers. */}}
{{- define "holdfast.authorityVolume" -}}
- name: authority
{{- if eq .Values.tls.layout "certify" }}
  configMap: {name: {{ include "holdfast.name" . }}-authority}
{{- else }}
  secret:
    secretName: {{ include "holdfast.tlsSecret" (list . "router") }}
    items: [{key: ca.crt, path: authority.pem}]
{{- end }}
{{- end -}}

{{/* A volume with what a container needs to call the API server. */}}
{{- define "holdfast.apiVolume" -}}
- name: api
  projected:
    sources:
      - serviceAccountToken: {path: token, expirationSeconds: 600}
      - configMap: {name: kube-root-ca.crt}
{{- end -}}
