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
configMapGenerator:
  - name: holdfast-settings
    files:
      - holdfast.toml
images:
  - name: holdfast
    newTag: latest
