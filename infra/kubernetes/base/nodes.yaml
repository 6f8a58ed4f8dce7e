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
  replicas: 3 # before you lower this, run "holdfast node remove" (infra/README.md)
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
      affinity:
        podAntiAffinity: # with too few machines, a pod stays pending instead of sharing one
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: holdfast-node}
      topologySpreadConstraints:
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
        # Wait for form.sh, which gives the first three pods their data and then creates the join token. From then on,
        # a pod with an empty volume joins the cluster, and replaces the node that had its address before.
        - name: data
          image: holdfast
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -c
            - trap 'exit 1' TERM; until [ -d /data/node ] || [ -s /join/token ]; do sleep 1; done; sync
          securityContext: &confined
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: join, mountPath: /join}
      containers:
        - name: node
          image: holdfast
          imagePullPolicy: IfNotPresent
          args: ["node", "run", "--config", "/etc/holdfast/holdfast.toml"]
          envFrom:
            - configMapRef: {name: holdfast-node-settings}
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: HOLDFAST_NODE_ADVERTISE, value: "$(POD).holdfast-node:7001"}
          ports:
            - {name: nodes, containerPort: 7001}
            - {name: metrics, containerPort: 7002}
            - {name: ready, containerPort: 7004}
          # Ready means caught up and reached by the routers. An update or a drain then stops the next node.
          readinessProbe:
            tcpSocket: {port: ready}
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
            - {name: join, mountPath: /join}
      volumes:
        - name: settings
          configMap: {name: holdfast-settings}
        - name: tls
          secret: {secretName: holdfast-node-tls, defaultMode: 0440}
        - name: join
          secret: {secretName: holdfast-join, defaultMode: 0440, optional: true}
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
