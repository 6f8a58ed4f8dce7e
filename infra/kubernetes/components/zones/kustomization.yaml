# Nodes announce the region and zone of their machines. A pod cannot see its machine's labels, so an init container
# reads them from the API server. Only that container gets the token.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - access.yaml
patches:
  - path: nodes.yaml
  - patch: | # GitOps tools wait for the nodes only if the updater changes too
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: holdfast-updater}
      spec: {template: {metadata: {annotations: {holdfast/zones: "true"}}}}
replacements: # the base may have renamed the image
  - source: {kind: StatefulSet, name: holdfast-node, fieldPath: "spec.template.spec.containers.[name=node].image"}
    targets:
      - select: {kind: StatefulSet, name: holdfast-node}
        fieldPaths: ["spec.template.spec.initContainers.[name=zone].image"]
