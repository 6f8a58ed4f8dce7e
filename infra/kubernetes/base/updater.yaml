# Generated from infra/helm by 'make manifests'. To change it, use an overlay.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: holdfast-updater
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: holdfast-updater
rules:
- apiGroups:
  - apps
  resources:
  - statefulsets
  verbs:
  - get
  resourceNames:
  - holdfast-node
- apiGroups:
  - apps
  resources:
  - statefulsets/status
  verbs:
  - patch
  resourceNames:
  - holdfast-node
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - list
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - delete
- apiGroups:
  - ''
  resources:
  - pods/eviction
  verbs:
  - create
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: holdfast-updater
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: holdfast-updater
subjects:
- kind: ServiceAccount
  name: holdfast-updater
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: holdfast-updater
spec:
  replicas: 1
  progressDeadlineSeconds: 1800
  selector:
    matchLabels:
      app: holdfast-updater
  template:
    metadata:
      labels:
        app: holdfast-updater
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      serviceAccountName: holdfast-updater
      terminationGracePeriodSeconds: 1
      securityContext:
        runAsNonRoot: true
        runAsUser: 8420
        runAsGroup: 8420
        fsGroup: 8420
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
      - name: updater
        image: holdfast
        imagePullPolicy: IfNotPresent
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop:
            - ALL
        command:
        - python
        - -IS
        - /program/updater.py
        args:
        - $(NAMESPACE)
        - holdfast-node
        env:
        - name: NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        resources:
          requests:
            cpu: 10m
            memory: 32Mi
          limits:
            memory: 256Mi
        ports:
        - name: done
          containerPort: 7005
        readinessProbe:
          tcpSocket:
            port: done
          periodSeconds: 2
          timeoutSeconds: 5
          failureThreshold: 1
        volumeMounts:
        - name: program
          mountPath: /program
        - name: api
          mountPath: /api
      volumes:
      - name: program
        configMap:
          name: holdfast-updater
      - name: api
        projected:
          sources:
          - serviceAccountToken:
              path: token
              expirationSeconds: 600
          - configMap:
              name: kube-root-ca.crt
      - name: node-settings
        projected:
          sources:
          - configMap:
              name: holdfast-settings
          - configMap:
              name: holdfast-node-settings
