# The base, with nodes that announce the region and zone of their machines. An overlay may list several components.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: holdfast
resources:
  - ../../base
components:
  - ../../components/zones
