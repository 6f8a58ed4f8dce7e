# Generated from infra/helm by 'make manifests'. To change it, use an overlay.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: holdfast-agent
spec:
  hard:
    pods: '10000'
  scopeSelector:
    matchExpressions:
    - scopeName: PriorityClass
      operator: In
      values:
      - system-node-critical
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: holdfast-agent
spec:
  selector:
    matchLabels:
      app: holdfast-agent
  template:
    metadata:
      labels:
        app: holdfast-agent
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      tolerations:
      - operator: Exists
      hostPID: true
      priorityClassName: system-node-critical
      securityContext:
        runAsUser: 0
        seccompProfile:
          type: RuntimeDefault
      containers:
      - name: agent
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
            memory: 512Mi
          requests:
            cpu: 100m
            memory: 128Mi
        envFrom:
        - configMapRef:
            name: holdfast-agent-settings
        args:
        - agent
        - --config
        - /etc/holdfast/holdfast.toml
        ports:
        - name: metrics
          containerPort: 7003
        readinessProbe:
          httpGet:
            path: /readyz
            port: metrics
          periodSeconds: 5
          timeoutSeconds: 5
        volumeMounts:
        - name: settings
          mountPath: /etc/holdfast
        - name: authority
          mountPath: /tls
        - name: socket
          mountPath: /run/holdfast
        - name: cgroups
          mountPath: /host/cgroup
          readOnly: true
      volumes:
      - name: settings
        configMap:
          name: holdfast-settings
      - name: authority
        configMap:
          name: holdfast-authority
      - name: socket
        hostPath:
          path: /run/holdfast
          type: DirectoryOrCreate
      - name: cgroups
        hostPath:
          path: /sys/fs/cgroup
          type: Directory
