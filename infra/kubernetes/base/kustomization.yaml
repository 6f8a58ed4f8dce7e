apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: holdfast
resources:
  - namespace.yaml
  - nodes.yaml
  - routers.yaml
  - agents.yaml
  - network.yaml
  - monitoring.yaml
  - ../../monitoring
configMapGenerator: # one for each role, because a change restarts all pods that use it
  - name: holdfast-node-settings
    files: [holdfast.toml=node.toml]
  - name: holdfast-router-settings
    files: [holdfast.toml=router.toml]
  - name: holdfast-agent-settings
    files: [holdfast.toml=agent.toml]
images:
  - name: holdfast
    newTag: latest
