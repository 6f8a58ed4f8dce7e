{{- if .Values.zones.enabled -}}
{{- $name := include "holdfast.name" . -}}
{{- /* These two kinds have no namespace, so their names include it. */ -}}
{{- $role := printf "%s:%s:read-machines" $name .Release.Namespace | quote -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "holdfast.metadata" (list . "-node") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-node, namespace: {{ quote .Release.Namespace }}}
{{- end }}
