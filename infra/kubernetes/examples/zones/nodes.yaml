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
          image: holdfast # if you rename the image, do so in this overlay too
          imagePullPolicy: IfNotPresent
          command: ["python", "/zone/zone.py", "/api", "/data/zone"]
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
            - {name: zone, mountPath: /zone}
            - {name: api, mountPath: /api}
      containers:
        - name: node
          command: ["sh", "-c", 'exec holdfast "$@" --zone "`cat /data/zone`"', "sh"]
      volumes:
        - name: zone
          configMap: {name: holdfast-zone}
        - name: api
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 600}
              - configMap: {name: kube-root-ca.crt}
