# docs/operations/kubernetes.md explains these values. NAME stands for the prefix of the release's objects: "holdfast"
# for the release holdfast, and "holdfast-prod" for the release prod.

# The image of all containers, with its tag or digest. Build it from infra/docker/Dockerfile.
image: holdfast
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# The cluster's name, which its certificates and its join token contain. It cannot be changed later.
cluster: holdfast

# The Secret with the join token under the key "token". The default is NAME-join, which the Job of init.before
# creates if it is absent. For a Secret that you name here, the Job waits instead.
tokenSecret: ""
# The Secret from which Prometheus and the backup job take "operator_key". The default is NAME-keys.
keysSecret: ""

tls:
  # A cert-manager issuer that fills in ca.crt, such as {name: holdfast-ca, kind: ClusterIssuer}.
  # Without one, the Secrets below must exist.
  issuerRef: {}
  # Further names and IP addresses under which clients reach the routers, for the issuer's certificate.
  hosts: []
  clusterDomain: cluster.local
  # The defaults are NAME-node-tls, NAME-router-tls and NAME-prometheus-tls. Only the monitors need the last.
  nodeSecret: ""
  routerSecret: ""
  prometheusSecret: ""
  # "standard": the Secrets have the keys tls.crt, tls.key and ca.crt.
  # "certify": they are as infra/kubernetes/certify.sh writes them, and the CA is also in the ConfigMap NAME-authority.
  layout: standard

init:
  # Add a Job that founds the cluster, but only before this time, such as "2030-01-31T18:00:00Z". Choose a time soon
  # after the installation, and never move it.
  before: ""
  # The number of shard groups with which the Job founds the cluster, and of the replicas in each. Plan two for every
  # machine (node.replicas). `holdfast cluster set --groups` adds more later.
  groups: 6
  replicas: 3

node:
  # The number of pods, and of the nodes in each. Before you lower either, run "holdfast node remove".
  replicas: 3
  processes: 1
  # Let pods share a machine. Use this only for a trial, because the loss of one machine can then stop the cluster.
  shareMachines: false
  # Kubernetes does not let an installed release change these. The history takes up to 1 GiB (the setting
  # history-size) and 50 MB of memory, and is kept only while another 1 GiB of the volume is free.
  storage:
    size: 20Gi
    className: ""
  # Entries of the table [node] in docs/reference/settings.md, such as {log-level: debug}.
  settings: {}
  # The resources of one node. A pod gets them once for each of its processes.
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 2Gi}
  # Each role accepts these additions, in the format of a pod or its container.
  env: []
  envFrom: []
  volumes: []
  volumeMounts: []
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  podLabels: {}

router:
  minReplicas: 2
  maxReplicas: 10
  service:
    type: ClusterIP
    annotations: {}
  # To accept Redis clients: {resp: "[::]:8423"}
  settings: {}
  resources:
    requests: {cpu: 500m, memory: 256Mi}
    limits: {memory: 2Gi} # fits 16,384 connections (docs/operations/capacity.md)

# Run an agent on each machine. Its namespace needs the Pod Security level "privileged".
agent:
  enabled: false
  settings: {}
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 512Mi}
  tolerations:
    - operator: Exists # pods on tainted machines need an agent too

# Add monitors and rules for the Prometheus operator, and dashboards for the sidecar of Grafana's chart.
monitors:
  enabled: false
  # The labels by which your Prometheus selects monitors and rules.
  labels: {}
  # The namespace from which the network policy admits Prometheus.
  namespace: monitoring
  # The URL at which you serve the page docs/operations/runbooks.md. Each alert then links to its section in runbook_url.
  runbooksUrl: ""

# Let nodes announce the region and zone of their machines. They may then read the cluster's Node objects.
zones:
  enabled: false

tracing:
  enabled: false
  # Your collector's URL for OTLP over HTTP, such as http://collector.monitoring:4318.
  endpoint: ""
  # The share of requests without a trace context that routers trace.
  ratio: 0.01

backup:
  enabled: false
  # An existing PersistentVolumeClaim for the files.
  claim: ""
  schedule: "17 3 * * *"
  # The number of files to keep.
  keep: 14
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
