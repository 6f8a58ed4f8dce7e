# One lock client for all pods of a machine. They mount /run/holdfast of the host.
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
      hostPID: true # to see processes of other pods end, also before Linux 6.5
      priorityClassName: system-node-critical
      containers:
        - name: agent
          image: holdfast
          imagePullPolicy: IfNotPresent
          args: ["agent", "--config", "/etc/holdfast/holdfast.toml"]
          ports:
            - {name: metrics, containerPort: 7003}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 512Mi}
          securityContext:
            runAsUser: 0 # whom the folder on the host belongs to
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
