{{- $name := print (include "holdfast.name" .) "-router" -}}
{{- $values := .Values.router -}}
{{- if gt (int $values.minReplicas) (int $values.maxReplicas) }}
{{- fail (printf "router.minReplicas must be at most router.maxReplicas (%v), got %v" $values.maxReplicas $values.minReplicas) }}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "holdfast.metadata" (list . "-router" (dict "app" $name)) | nindent 2 }}
  {{- with $values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- if ne $values.service.type "ClusterIP" }}
  type: {{ $values.service.type }}
  {{- end }}
  selector: {app: {{ $name }}}
  ports:
    - {name: sdk, port: 8420}
    - {name: http, port: 8421}
    - {name: grpc, port: 8422}
    - {name: resp, port: 8423}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "holdfast.metadata" (list . "-router") | nindent 2 }}
spec:
  # "replicas" is not set, because the autoscaler controls it.
  selector:
    matchLabels: {app: {{ $name }}}
  template:
    metadata:
      {{- include "holdfast.podMetadata" (list . "router") | nindent 6 }}
    spec:
      {{- include "holdfast.pod" (list . $values) | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: {{ $name }}}
      securityContext:
        {{- include "holdfast.user" . | nindent 8 }}
      containers:
        - name: router
          {{- include "holdfast.container" (list . $values) | nindent 10 }}
          args: ["router", "--config", "/etc/holdfast/holdfast.toml"]
          env:
            - {name: HOLDFAST_ROUTER_READY, value: "[::]:8424"}
            {{- include "holdfast.items" $values.env | indent 12 }}
          ports:
            - {name: sdk, containerPort: 8420}
            - {name: http, containerPort: 8421}
            - {name: grpc, containerPort: 8422}
            - {name: resp, containerPort: 8423}
            - {name: ready, containerPort: 8424}
          readinessProbe:
            tcpSocket: {port: ready}
            periodSeconds: 1
            timeoutSeconds: 3
          # A router waits for the cluster to be founded, however long that takes.
          startupProbe:
            tcpSocket: {port: sdk}
            periodSeconds: 1
            failureThreshold: 100000000
          # A TLS handshake shows that the router responds. /healthz may require a client certificate.
          livenessProbe:
            exec:
              command: ["python", "-IS", "-c", "import ssl; ssl.get_server_certificate(('127.0.0.1', 8420), timeout=4)"]
            periodSeconds: 10
            timeoutSeconds: 5
          lifecycle:
            preStop:
              sleep: {seconds: 5} # until the Service stops sending clients to this pod
          volumeMounts:
            - {name: settings, mountPath: /etc/holdfast}
            - {name: tls, mountPath: /tls}
            - {name: join, mountPath: /join}
            {{- include "holdfast.items" $values.volumeMounts | indent 12 }}
      volumes:
        - name: settings
          configMap: {name: {{ $name }}}
        - name: tls
          secret: {secretName: {{ include "holdfast.tlsSecret" (list . "router") }}, defaultMode: 288}
        - name: join
          secret: {secretName: {{ include "holdfast.tokenSecret" . }}, defaultMode: 288, optional: true}
        {{- include "holdfast.items" $values.volumes | indent 8 }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  {{- include "holdfast.metadata" (list . "-router") | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicas: {{ $values.minReplicas }}
  maxReplicas: {{ $values.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: 70}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "holdfast.metadata" (list . "-router") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: {{ $name }}}
---
{{ include "holdfast.configMap" (list . "router") }}
