# Generated from infra/helm by 'make manifests'. To change it, use an overlay.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-router
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: holdfast-router
---
apiVersion: v1
kind: Service
metadata:
  name: holdfast-router
  labels:
    app: holdfast-router
spec:
  selector:
    app: holdfast-router
  ports:
  - name: sdk
    port: 8420
  - name: http
    port: 8421
  - name: grpc
    port: 8422
  - name: resp
    port: 8423
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: holdfast-router
spec:
  selector:
    matchLabels:
      app: holdfast-router
  template:
    metadata:
      labels:
        app: holdfast-router
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels:
            app: holdfast-router
      securityContext:
        runAsNonRoot: true
        runAsUser: 8420
        runAsGroup: 8420
        fsGroup: 8420
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
      - name: router
        image: holdfast
        imagePullPolicy: IfNotPresent
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop:
            - ALL
        resources:
          limits:
            memory: 2Gi
          requests:
            cpu: 500m
            memory: 256Mi
        envFrom:
        - configMapRef:
            name: holdfast-router-settings
        args:
        - router
        - --config
        - /etc/holdfast/holdfast.toml
        env:
        - name: HOLDFAST_ROUTER_READY
          value: '[::]:8424'
        ports:
        - name: sdk
          containerPort: 8420
        - name: http
          containerPort: 8421
        - name: grpc
          containerPort: 8422
        - name: resp
          containerPort: 8423
        - name: ready
          containerPort: 8424
        readinessProbe:
          tcpSocket:
            port: ready
          periodSeconds: 1
          timeoutSeconds: 3
        startupProbe:
          tcpSocket:
            port: sdk
          periodSeconds: 1
          failureThreshold: 100000000
        livenessProbe:
          exec:
            command:
            - python
            - -IS
            - -c
            - import ssl; ssl.get_server_certificate(('127.0.0.1', 8420), timeout=4)
          periodSeconds: 10
          timeoutSeconds: 5
        lifecycle:
          preStop:
            sleep:
              seconds: 5
        volumeMounts:
        - name: settings
          mountPath: /etc/holdfast
        - name: tls
          mountPath: /tls
        - name: join
          mountPath: /join
        - mountPath: /formation
          name: formation
      volumes:
      - name: settings
        configMap:
          name: holdfast-settings
      - name: tls
        secret:
          secretName: holdfast-router-tls
          defaultMode: 288
      - name: join
        secret:
          secretName: holdfast-join
          defaultMode: 288
          optional: true
      - name: formation
        secret:
          defaultMode: 288
          optional: true
          secretName: holdfast-formation
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: holdfast-router
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: holdfast-router
  minReplicas: 2
  maxReplicas: 10
  metrics:
  - type: Resource
    resource:
      name: cpu
      target:
        type: Utilization
        averageUtilization: 70
