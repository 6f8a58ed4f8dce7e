# 'make manifests' generates the workloads, monitors, policies and holdfast.toml from the chart in infra/helm.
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
configMapGenerator: # a change restarts all pods that use the map, so each role also has its own
  - name: holdfast-settings
    files:
      - holdfast.toml
  - name: holdfast-node-settings
    envs: [node.env]
  - name: holdfast-router-settings
    envs: [router.env]
  - name: holdfast-agent-settings
    envs: [agent.env]
images:
  - name: holdfast
    newTag: latest
