# An application whose processes share an agent in their own pod. Use this where a DaemonSet is not allowed.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      shareProcessNamespace: true # so that the agent detects when processes exit or stop
      securityContext:
        runAsNonRoot: true
        runAsUser: 8420 # any user other than root
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: holdfast-agent
          image: holdfast
          imagePullPolicy: IfNotPresent
          restartPolicy: Always # a sidecar: it starts before the program and stops after it
          args: ["agent"]
          env:
            - {name: HOLDFAST_AGENT_LISTEN, value: /run/holdfast/agent.sock}
            - {name: HOLDFAST_AGENT_MODE, value: "666"}
            - {name: HOLDFAST_URL, value: "holdfasts://holdfast-router.holdfast:8420"}
            - {name: HOLDFAST_CA, value: /tls/authority.pem}
          startupProbe:
            exec:
              command: ["holdfast", "agent", "status"]
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 60
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /run/holdfast}
            - {name: authority, mountPath: /tls}
      containers:
        - name: shop
          image: shop
          env:
            - {name: HOLDFAST_URL, value: "holdfast+unix:///run/holdfast/agent.sock"}
            - name: HOLDFAST_API_KEY
              valueFrom:
                secretKeyRef: {name: holdfast, key: api_key}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /run/holdfast}
      volumes:
        - name: socket
          emptyDir: {}
        - name: authority
          configMap: {name: holdfast-authority} # create it in this namespace, with the cluster's CA as authority.pem
