apiVersion: v1
kind: ServiceAccount
metadata:
  name: holdfast-node
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: holdfast-read-machines
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: holdfast-read-machines
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: holdfast-read-machines}
subjects:
  - {kind: ServiceAccount, name: holdfast-node}
