apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: holdfast-node
spec:
  template:
    spec:
      serviceAccountName: holdfast-node
      initContainers:
        - name: zone
          image: holdfast
          imagePullPolicy: IfNotPresent
          command: ["python", "-m", "holdfast_shard.kubernetes.zone", "/api", "/data/zone"]
          env:
            - name: MACHINE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: api, mountPath: /api}
      containers:
        - name: node
          command: ["sh", "-c", 'exec holdfast "$@" --zone "`cat /data/zone`"', "sh"]
      volumes:
        - name: api
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 600}
              - configMap: {name: kube-root-ca.crt}
