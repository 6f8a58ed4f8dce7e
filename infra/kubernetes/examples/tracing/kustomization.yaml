# The base plus an OpenTelemetry Collector. An overlay may list several components.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: holdfast
resources:
  - ../../base
components:
  - ../../components/tracing
