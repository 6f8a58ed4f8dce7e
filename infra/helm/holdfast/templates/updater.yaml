{{- $name := print (include "holdfast.name" .) "-updater" -}}
{{- $nodes := print (include "holdfast.name" .) "-node" -}}
{{- $values := pick .Values.node "nodeSelector" "tolerations" -}}
{{- $program := .Files.Get "updater.py" -}}
{{- /* A change of the nodes starts a new pod, which is ready when the update ends. Deployment tools wait for it. */ -}}
{{- $checksum := print $program (include (print .Template.BasePath "/nodes.yaml") .) | sha256sum -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "holdfast.metadata" (list . "-updater") | nindent 2 }}
spec:
  replicas: 1
  progressDeadlineSeconds: {{ mul 600 .Values.node.replicas }}
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      labels: {{ merge (dict "app" $name) (.Values.node.podLabels | default dict) | toJson }}
      annotations: {{ merge (dict "checksum/nodes" $checksum) (.Values.node.podAnnotations | default dict) | toJson }}
    spec:
      {{- include "holdfast.pod" (list . $values) | nindent 6 }}
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: 1
      securityContext:
        {{- include "holdfast.user" . | nindent 8 }}
      containers:
        - name: updater
          {{- include "holdfast.container" (list . $values) | nindent 10 }}
          command: ["python", "-IS", "/program/updater.py"]
          args: ["$(NAMESPACE)", {{ quote $nodes }}]
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 256Mi}
          ports:
            - {name: done, containerPort: 7005}
          readinessProbe:
            tcpSocket: {port: done}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1
          volumeMounts:
            - {name: program, mountPath: /program}
            - {name: api, mountPath: /api}
      volumes:
        - name: program
          configMap: {name: {{ $name }}}
        {{- include "holdfast.apiVolume" . | nindent 8 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "holdfast.metadata" (list . "-updater") | nindent 2 }}
data:
  {{- dict "updater.py" $program | toYaml | nindent 2 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "holdfast.metadata" (list . "-updater") | nindent 2 }}
---
{{- $pods := list }}
{{- range until (int .Values.node.replicas) }}{{ $pods = append $pods (print $nodes "-" .) }}{{ end }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "holdfast.metadata" (list . "-updater") | nindent 2 }}
rules:
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get], resourceNames: [{{ $nodes }}]}
  - {apiGroups: [apps], resources: [statefulsets/status], verbs: [patch], resourceNames: [{{ $nodes }}]}
  - {apiGroups: [""], resources: [pods], verbs: [list]} # Kubernetes cannot limit this verb to labels
  - {apiGroups: [""], resources: [pods], verbs: [delete], resourceNames: {{ toJson $pods }}}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create], resourceNames: {{ toJson $pods }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "holdfast.metadata" (list . "-updater") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}}
