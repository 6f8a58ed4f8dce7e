# One agent per machine serves all pods on it. The pods mount the host's /run/holdfast.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: holdfast-agent
spec:
  selector:
    matchLabels: {app: holdfast-agent}
  template:
    metadata:
      labels: {app: holdfast-agent}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      hostPID: true # to detect when processes in other pods exit, even before Linux 6.5
      priorityClassName: system-node-critical
      tolerations:
        - operator: Exists # pods on tainted machines need an agent too
      containers:
        - name: agent
          image: holdfast
          imagePullPolicy: IfNotPresent
          args: ["agent", "--config", "/etc/holdfast/holdfast.toml"]
          envFrom:
            - configMapRef: {name: holdfast-agent-settings}
          ports:
            - {name: metrics, containerPort: 7003}
          # Ready means that the agent has reached a router. An update with a wrong URL or CA stops at the first machine.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            runAsUser: 0 # the owner of the directory on the host
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: settings, mountPath: /etc/holdfast}
            - {name: authority, mountPath: /tls}
            - {name: socket, mountPath: /run/holdfast}
      volumes:
        - name: settings
          configMap: {name: holdfast-settings}
        - name: authority
          configMap: {name: holdfast-authority}
        - name: socket
          hostPath: {path: /run/holdfast, type: DirectoryOrCreate}
---
# Some clusters, such as GKE, admit this priority class outside kube-system only in a namespace with a quota for it.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: holdfast-agent
spec:
  hard: {pods: "10000"}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical]}
