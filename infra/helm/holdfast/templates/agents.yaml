{{- if .Values.agent.enabled -}}
{{- $name := print (include "holdfast.name" .) "-agent" -}}
{{- $values := .Values.agent -}}
# One agent per machine serves all pods on it. The pods mount the agent's directory from the host.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "holdfast.metadata" (list . "-agent") | nindent 2 }}
spec:
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      {{- include "holdfast.podMetadata" (list . "agent") | nindent 6 }}
    spec:
      {{- include "holdfast.pod" (list . $values) | nindent 6 }}
      hostPID: true # to detect when processes in other pods stop, and before Linux 6.5 when they exit
      priorityClassName: system-node-critical
      securityContext:
        runAsUser: 0 # the owner of the directory on the host
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: agent
          {{- include "holdfast.container" (list . $values) | nindent 10 }}
          args: ["agent", "--config", "/etc/holdfast/holdfast.toml"]
          {{- with $values.env }}
          env: {{ toJson . }}
          {{- end }}
          ports:
            - {name: metrics, containerPort: 7003}
          # Ready means that the agent has reached a router. An update with a wrong URL or CA stops at the first machine.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: settings, mountPath: /etc/holdfast}
            - {name: authority, mountPath: /tls}
            - {name: socket, mountPath: /run/holdfast}
            - {name: cgroups, mountPath: /host/cgroup, readOnly: true} # to detect that a pod is frozen
            {{- include "holdfast.items" $values.volumeMounts | indent 12 }}
      volumes:
        - name: settings
          configMap: {name: {{ $name }}}
        {{- include "holdfast.authorityVolume" . | nindent 8 }}
        - name: socket
          hostPath: {path: /run/{{ include "holdfast.name" . }}, type: DirectoryOrCreate}
        - name: cgroups
          hostPath: {path: /sys/fs/cgroup, type: Directory}
        {{- include "holdfast.items" $values.volumes | indent 8 }}
---
# Some clusters, such as GKE, admit this priority class outside kube-system only in a namespace with a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata:
  {{- include "holdfast.metadata" (list . "-agent") | nindent 2 }}
spec:
  hard: {pods: "10000"}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical]}
---
{{ include "holdfast.configMap" (list . "agent") }}
{{- end }}
