# Every value, with its default. values.schema.json refuses whatever is not here.

# Whether this chart is installed as a part of another one, for that one's `condition`; nothing here reads it.
enabled: true

# What charts above this one state besides is left alone.
global:
  # Registry of all images that name none of their own. The images are built from operator/Dockerfile and
  # runtime/Dockerfile; see docs/how-to/install.md.
  imageRegistry: localhost
  # Secrets that all pods of this chart are pulled with: [name], or [{name: name}]. Those of an ensemble are in its spec.placement.
  imagePullSecrets: []

# The operator's image. A digest (sha256:...) wins over the tag; the tag is by default the chart's appVersion.
image:
  registry: ""
  repository: ensemble-operator
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent

# The images that the pods of ensembles run.
runtime:
  # ONNX members on CPUs: ONNX Runtime alone.
  onnx:
    registry: ""
    repository: ensemble-runtime
    tag: ""
    digest: ""
  # All formats, CPUs and GPUs: torch and CUDA besides.
  full:
    registry: ""
    repository: ensemble-runtime
    tag: ""
    digest: ""
  pullPolicy: IfNotPresent
  # Platforms that both are built for, e.g. [linux/amd64, linux/arm64]: no pod goes to other nodes. Empty: the one that
  # the operator runs on.
  platforms: []

# User and group of all pods. Fixed: 65532. Assigned: none is named, the namespace gives them. Auto: Assigned on OpenShift.
userIds: Auto

# Cluster: ensembles in all namespaces. Namespace: those of the release's namespace alone, with a Role and no ClusterRole;
# nodes cannot be read then, and `inventory` has to state them.
scope: Cluster

inventory:
  # Nodes and GPUs as stated here instead of as read from nodes and ResourceSlices: for installs that may not read those,
  # and for nodes without labels. [{name, gpus: {type, count, memoryMib}, cores, memoryMib}]
  static: []
  # Pools that an autoscaler adds nodes to, also from zero: what a node of each would have; see docs/design/inventory.md.
  # [{name, labels, taints, gpus: {type, count, memoryMib}, cores, memoryMib, price, spot, maxNodes}]
  pools: []
  # Both in a ConfigMap that somebody else writes: its name, in the release's namespace. It has the keys nodes.yaml and
  # pools.yaml, or one of them, and the label app.kubernetes.io/part-of=ensembles.
  existingConfigMap: ""

modelCache:
  # A PersistentVolumeClaim of this name, in the namespace of each ensemble, keeps fetched models for all its pods; see
  # docs/how-to/install.md for one that is a folder on each node. Empty: each pod fetches for itself.
  claimName: ""
  # Most MiB that fetched models take; those that were used longest ago go, never one in use. 0: no limit.
  maxMib: 0

# The operator's settings: each is one environment variable, ENSEMBLES_DEBOUNCE_SECONDS and so on.
settings:
  # How long to gather changes before a cycle looks at them.
  debounceSeconds: 0.1
  # Namespace of the Lease by which one operator looks after a whole cluster: the same for all releases; by default kube-system.
  leaseNamespace: ""
  # How often everything is listed again, in case a watch went deaf.
  resyncSeconds: 600
  # Most time to plan in one cycle; then the best plans so far count.
  planSeconds: 20
  # Most pods that one cycle may delete; the rest waits for the next.
  maxPodChanges: 100
  # How long pods wait for a node of a pool before others are tried.
  nodePatienceSeconds: 600
  # Memory of each GPU that no member gets: driver and CUDA context.
  gpuReserveMib: 600
  # DRA drivers that publish GPUs besides gpu.nvidia.com, in JSON, e.g. '{"gpu.example.com": {"product": "model"}}'.
  draDrivers: "{}"
  # DEBUG, INFO, WARNING or ERROR.
  logLevel: INFO
  # json (one object a line) or text.
  logFormat: json

ports:
  # /healthz
  liveness: 8080
  # /metrics
  metrics: 8081

crds:
  # Install and upgrade the CustomResourceDefinitions with the chart.
  install: true
  # Leave them, and with them every ensemble, when the chart is uninstalled.
  keep: true

rbac:
  create: true
  # Let the cluster's own roles view, edit and admin see, and write, ensembles.
  aggregate: true

serviceAccount:
  create: true
  # By default the release's full name.
  name: ""
  annotations: {}

metrics:
  # What the Prometheus operator reads; it has to be there before these are turned on.
  serviceMonitor:
    enabled: false
    interval: 30s
    labels: {}
  # For the pods of the ensembles.
  podMonitor:
    enabled: false
    interval: 15s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
  # ConfigMaps that Grafana's sidecar finds by this label.
  dashboards:
    enabled: false
    labels:
      grafana_dashboard: "1"
    annotations: {}

networkPolicy:
  enabled: false
  # Who may read /metrics; empty: all pods. A list of NetworkPolicyPeers.
  metricsFrom: []
  # Where pods ask for names; OpenShift's answers on 5353.
  dnsPorts: [53, 5353]
  # Where API servers listen behind their Service.
  apiServerPorts: [443, 6443, 8443]

podDisruptionBudget:
  # Allows no voluntary eviction of the operator; ensembles keep serving without it, so most clusters need none.
  enabled: false

resources:
  requests:
    cpu: 100m
    memory: 256Mi
  limits:
    memory: 1Gi

nodeSelector: {}
# A node that is lost keeps the operator for half a minute instead of Kubernetes' five: nobody else moves ensembles.
tolerations:
  - key: node.kubernetes.io/unreachable
    operator: Exists
    effect: NoExecute
    tolerationSeconds: 30
  - key: node.kubernetes.io/not-ready
    operator: Exists
    effect: NoExecute
    tolerationSeconds: 30
affinity: {}
priorityClassName: ""
podLabels: {}
podAnnotations: {}
# More of the operator's container, in the words of Kubernetes.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# Whole objects to install besides; strings are templates.
extraObjects: []
