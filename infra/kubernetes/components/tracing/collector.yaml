apiVersion: v1
kind: Service
metadata:
  name: holdfast-collector
spec:
  selector: {app: holdfast-collector}
  ports:
    - {name: otlp-grpc, port: 4317}
    - {name: otlp-http, port: 4318}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: holdfast-collector
spec:
  selector:
    matchLabels: {app: holdfast-collector}
  template:
    metadata:
      labels: {app: holdfast-collector}
    spec:
      automountServiceAccountToken: false
      containers:
        - name: collector
          image: otel/opentelemetry-collector-contrib:0.131.0
          args: ["--config=/etc/collector/config.yaml"]
          env:
            - {name: TRACES_ENDPOINT, value: "http://tempo.monitoring:4318"}
          ports:
            - {name: metrics, containerPort: 8889}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: config, mountPath: /etc/collector}
      volumes:
        - name: config
          configMap: {name: holdfast-collector}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: holdfast-collector
spec:
  selector:
    matchLabels: {app: holdfast-collector}
  podMetricsEndpoints:
    - {port: metrics, honorLabels: true}
