apiVersion: v1
kind: Service
metadata:
  name: holdfast-router
  labels: {app: holdfast-router}
spec:
  selector: {app: holdfast-router}
  ports:
    - {name: sdk, port: 8420}
    - {name: http, port: 8421}
    - {name: grpc, port: 8422}
    - {name: resp, port: 8423}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: holdfast-router
spec:
  # "replicas" is not set, because the autoscaler controls it.
  selector:
    matchLabels: {app: holdfast-router}
  template:
    metadata:
      labels: {app: holdfast-router}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: holdfast-router}
      securityContext:
        runAsNonRoot: true
        runAsUser: 8420
        runAsGroup: 8420
        fsGroup: 8420
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: router
          image: holdfast
          imagePullPolicy: IfNotPresent
          args: ["router", "--config", "/etc/holdfast/holdfast.toml"]
          envFrom:
            - configMapRef: {name: holdfast-router-settings}
          ports:
            - {name: sdk, containerPort: 8420}
            - {name: http, containerPort: 8421}
            - {name: grpc, containerPort: 8422}
            - {name: resp, containerPort: 8423}
          readinessProbe:
            httpGet: {path: /readyz, port: http, scheme: HTTPS}
            periodSeconds: 1
            timeoutSeconds: 3
          livenessProbe:
            httpGet: {path: /healthz, port: http, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
          lifecycle:
            preStop:
              sleep: {seconds: 5} # until the Service stops sending clients to this pod
          resources:
            requests: {cpu: 500m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: settings, mountPath: /etc/holdfast}
            - {name: formation, mountPath: /formation}
            - {name: tls, mountPath: /tls}
      volumes:
        - name: settings
          configMap: {name: holdfast-settings}
        - name: formation
          secret: {secretName: holdfast-formation, defaultMode: 0440}
        - name: tls
          secret: {secretName: holdfast-router-tls, defaultMode: 0440}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: holdfast-router
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: holdfast-router}
  minReplicas: 2
  maxReplicas: 10
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: 70}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-router
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: holdfast-router}
