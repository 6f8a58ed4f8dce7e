{{- $name := print (include "holdfast.name" .) "-node" -}}
{{- $values := .Values.node -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "holdfast.metadata" (list . "-node") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # nodes must find each other before they are ready
  selector: {app: {{ $name }}}
  ports:
    - {name: nodes, port: 7001}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "holdfast.metadata" (list . "-node") | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $values.replicas }}
  podManagementPolicy: Parallel # no node is ready before a majority runs
  # Kubernetes would stop a node while another is down. This partition leaves all pods to the updater.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {partition: 100000}
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      {{- include "holdfast.podMetadata" (list . "node") | nindent 6 }}
    spec:
      {{- include "holdfast.pod" (list . $values) | nindent 6 }}
      terminationGracePeriodSeconds: 30
      {{- if not $values.shareMachines }}
      affinity:
        podAntiAffinity: # with too few machines, a pod stays pending instead of sharing one
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: {{ $name }}}
      {{- end }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: {{ $name }}}
      securityContext:
        {{- include "holdfast.user" . | nindent 8 }}
      {{- if .Values.zones.enabled }}
      serviceAccountName: {{ $name }}
      initContainers:
        # A pod cannot see its machine's labels, so this container reads them. Only it gets the account's token.
        - name: zone
          {{- include "holdfast.container" (list . (pick $values "resources")) | nindent 10 }}
          command: ["python", "-m", "holdfast_shard.kubernetes.zone", "/api", "/data/zone"]
          env:
            - name: MACHINE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: api, mountPath: /api}
      {{- end }}
      containers:
        - name: node
          {{- $resources := include "holdfast.nodeResources" $values | fromJson }}
          {{- include "holdfast.container" (list . (dict "resources" $resources "envFrom" $values.envFrom)) | nindent 10 }}
          {{- if .Values.zones.enabled }}
          command: ["sh", "-c", 'exec holdfast "$@" --zone "`cat /data/zone`"', "sh"]
          {{- end }}
          args: ["node", "run", "--config", "/etc/holdfast/holdfast.toml"]
          workingDir: /data # for the record of "holdfast init"
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: HOLDFAST_NODE_ADVERTISE, value: "$(POD).{{ $name }}:7001"}
            - {name: HOLDFAST_INIT_CONFIG, value: /etc/holdfast/holdfast.toml}
            {{- include "holdfast.items" $values.env | indent 12 }}
          ports:
            - {name: nodes, containerPort: 7001}
            - {name: metrics, containerPort: 7002}
            - {name: ready, containerPort: 7004}
          # Ready means caught up and reached by the routers. An update or a drain then stops the next node.
          readinessProbe:
            tcpSocket: {port: ready}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: settings, mountPath: /etc/holdfast}
            - {name: tls, mountPath: /tls}
            - {name: join, mountPath: /join}
            {{- include "holdfast.items" $values.volumeMounts | indent 12 }}
      volumes:
        - name: settings
          configMap: {name: {{ $name }}}
        - name: tls
          secret: {secretName: {{ include "holdfast.tlsSecret" (list . "node") }}, defaultMode: 288}
        - name: join
          secret: {secretName: {{ include "holdfast.tokenSecret" . }}, defaultMode: 288, optional: true}
        {{- if .Values.zones.enabled }}
        {{- include "holdfast.apiVolume" . | nindent 8 }}
        {{- end }}
        {{- include "holdfast.items" $values.volumes | indent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce] # 1.30 and 1.31 do not apply fsGroup to the single-pod mode
        {{- with $values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote $values.storage.size }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "holdfast.metadata" (list . "-node") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ $name }}}
---
{{ include "holdfast.configMap" (list . "node") }}
