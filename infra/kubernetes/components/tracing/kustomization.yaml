# An OpenTelemetry Collector, to which the servers send their traces.
# Set TRACES_ENDPOINT in collector.yaml to your tracing backend.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - ../../../monitoring/collector
  - collector.yaml
patches:
  - target: {group: apps, name: holdfast-(node|router|agent)}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: --otlp-endpoint=http://holdfast-collector:4318
  - target: {kind: Deployment, name: holdfast-router}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/args/-
        value: --trace-ratio=0.01
  - patch: | # GitOps tools wait for the nodes only if the updater changes too
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: holdfast-updater}
      spec: {template: {metadata: {annotations: {holdfast/tracing: "true"}}}}
