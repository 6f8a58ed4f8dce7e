apiVersion: v1
kind: Service
metadata:
  name: holdfast-node
spec:
  clusterIP: None
  publishNotReadyAddresses: true # nodes must find each other before they are ready
  selector: {app: holdfast-node}
  ports:
    - {name: nodes, port: 7001}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast-node
spec:
  serviceName: holdfast-node
  replicas: 3 # fixed when the cluster is formed; more nodes need a new cluster
  podManagementPolicy: Parallel # no node is ready before a majority runs
  selector:
    matchLabels: {app: holdfast-node}
  template:
    metadata:
      labels: {app: holdfast-node}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - maxSkew: 1
          minDomains: 3 # with fewer machines, a pod stays pending instead of sharing one
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {app: holdfast-node}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: holdfast-node}
      securityContext:
        runAsNonRoot: true
        runAsUser: 8420
        runAsGroup: 8420
        fsGroup: 8420
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Wait for the initial data from form.sh. A node that lost its volume also waits here. Never give it the initial
        # data again, which lacks its votes and acknowledged entries. Replace it as in docs/operations/recovery.md.
        - name: data
          image: holdfast
          imagePullPolicy: IfNotPresent
          command: ["sh", "-c", "trap 'exit 1' TERM; until [ -d /data/node ]; do sleep 1; done; sync"]
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
      containers:
        - name: node
          image: holdfast
          imagePullPolicy: IfNotPresent
          args: ["node", "run", "--config", "/etc/holdfast/holdfast.toml"]
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: HOLDFAST_NODE_ADVERTISE, value: "$(POD).holdfast-node:7001"}
            - {name: HOLDFAST_NODE_TLS_CERT, value: "/tls/$(POD).pem"}
            - {name: HOLDFAST_NODE_TLS_KEY, value: "/tls/$(POD)-key.pem"}
          ports:
            - {name: nodes, containerPort: 7001}
            - {name: metrics, containerPort: 7002}
          # Ready means caught up in every group. An update or a drain waits for that before it stops the next node.
          readinessProbe:
            exec:
              command: ["python", "/etc/holdfast/ready.py", "/etc/holdfast/holdfast.toml"]
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {memory: 2Gi}
          securityContext: *confined
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: settings, mountPath: /etc/holdfast}
            - {name: tls, mountPath: /tls}
      volumes:
        - name: settings
          configMap: {name: holdfast-settings}
        - name: tls
          secret: {secretName: holdfast-node-tls, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce] # 1.30 and 1.31 do not apply fsGroup to the single-pod mode
        resources:
          requests: {storage: 20Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: holdfast-node
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: holdfast-node}
