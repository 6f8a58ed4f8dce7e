# The base, with nodes that announce the region and zone of their machines. A pod cannot see its machine's labels, so an
# init container reads them from the API server. Only that container gets the token.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: holdfast
resources:
  - ../../base
  - access.yaml
configMapGenerator:
  - name: holdfast-zone
    files: [zone.py]
patches:
  - path: nodes.yaml
