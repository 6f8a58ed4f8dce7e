{{- define "holdfast.initSpec" -}}
{{- $name := include "holdfast.name" . -}}
{{- $values := pick .Values.node "nodeSelector" "tolerations" "volumes" "volumeMounts" -}}
backoffLimit: 20
template:
  metadata:
    labels: {{ merge (dict "app" (print $name "-init")) (.Values.node.podLabels | default dict) | toJson }}
    {{- with .Values.node.podAnnotations }}
    annotations: {{ toJson . }}
    {{- end }}
  spec:
    {{- include "holdfast.pod" (list . $values) | nindent 4 }}
    serviceAccountName: {{ $name }}-init
    restartPolicy: Never
    securityContext:
      {{- include "holdfast.user" . | nindent 6 }}
    containers:
      - name: init
        {{- include "holdfast.container" (list . $values) | nindent 8 }}
        command: ["python", "-m", "holdfast_shard.kubernetes.init"]
        args:
          - --config=/etc/holdfast/holdfast.toml
          - --groups={{ .Values.init.groups }}
          - --replicas={{ .Values.init.replicas }}
          - --before={{ .Values.init.before }}
          - --credentials=/api
          - --namespace={{ .Release.Namespace }}
          - --record-secret={{ $name }}-init
          - --token-secret={{ include "holdfast.tokenSecret" . | trimAll "\"" }}
          - --keys-secret={{ include "holdfast.keysSecret" . | trimAll "\"" }}
          {{- if not .Values.tokenSecret }}
          - --create-token
          {{- end }}
        resources:
          requests: {cpu: 100m, memory: 128Mi}
          limits: {memory: 512Mi}
        volumeMounts:
          - {name: settings, mountPath: /etc/holdfast}
          - {name: tls, mountPath: /tls}
          - {name: api, mountPath: /api}
          {{- include "holdfast.items" $values.volumeMounts | indent 10 }}
    volumes:
      - name: settings
        configMap: {name: {{ $name }}-node}
      - name: tls
        secret: {secretName: {{ include "holdfast.tlsSecret" (list . "node") }}, defaultMode: 288}
      {{- include "holdfast.apiVolume" . | nindent 6 }}
      {{- include "holdfast.items" $values.volumes | indent 6 }}
{{- end -}}

{{- if .Values.init.before -}}
{{- $_ := mustToDate "2006-01-02T15:04:05Z07:00" .Values.init.before -}}
{{- if gt (int .Values.init.replicas) (int .Values.node.replicas) }}
{{- fail (printf "init.replicas must be at most node.replicas (%v), got %v" .Values.node.replicas .Values.init.replicas) }}
{{- end -}}
{{- $name := print (include "holdfast.name" .) "-init" -}}
{{- $spec := include "holdfast.initSpec" . -}}
# A hook would wait for pods that wait for it. A Job cannot be changed, so each specification has its own name.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "holdfast.metadata" (list . (print "-init-" (sha256sum $spec | trunc 10))) | nindent 2 }}
spec:
  {{- $spec | nindent 2 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "holdfast.metadata" (list . "-init") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "holdfast.metadata" (list . "-init") | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [secrets], verbs: [create]} # Kubernetes cannot limit this verb to names
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
    resourceNames: [{{ $name }}, {{ include "holdfast.tokenSecret" . }}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "holdfast.metadata" (list . "-init") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
