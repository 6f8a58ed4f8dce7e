# Removes the agents, so that the namespace can enforce the Pod Security level "restricted".
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {name: holdfast-agent|holdfast-agent-settings}
    patch: "{apiVersion: any, kind: any, metadata: {name: any}, $patch: delete}"
  - target: {kind: Namespace}
    patch: |
      - op: replace
        path: /metadata/labels/pod-security.kubernetes.io~1enforce
        value: restricted
