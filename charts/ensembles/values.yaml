# Default values. values.schema.json rejects unknown keys.

# For the `condition` of a parent chart. This chart does not read it.
enabled: true

# Values shared with a parent chart. Other keys under `global` are ignored.
global:
  # Registry of all images that do not set their own.
  imageRegistry: localhost
  # Pull Secrets of the chart's own pods, as [name] or [{name: name}]. Ensembles use spec.placement.imagePullSecrets.
  imagePullSecrets: []

# The operator's image.
image:
  # Registry. Default: global.imageRegistry.
  registry: ""
  # Repository.
  repository: ensemble-operator
  # Tag. Default: the chart's appVersion.
  tag: ""
  # Digest (sha256:...). It takes precedence over the tag.
  digest: ""
  # Image pull policy.
  pullPolicy: IfNotPresent

# The images of the ensembles' pods.
runtime:
  # The small image, for ONNX members on CPUs.
  onnx:
    # Registry. Default: global.imageRegistry.
    registry: ""
    # Repository.
    repository: ensemble-runtime
    # Tag. Default: the chart's appVersion, followed by -onnx.
    tag: ""
    # Digest. It takes precedence over the tag.
    digest: ""
  # The image with PyTorch and CUDA, for all other members and for GPUs.
  full:
    # Registry. Default: global.imageRegistry.
    registry: ""
    # Repository.
    repository: ensemble-runtime
    # Tag. Default: the chart's appVersion, followed by -full.
    tag: ""
    # Digest. It takes precedence over the tag.
    digest: ""
  # The image with PyTorch and CUDA 12, for drivers and GPUs that the full image does not support.
  cuda12:
    # Use this image. If false, such GPUs are skipped.
    enabled: true
    # Registry. Default: global.imageRegistry.
    registry: ""
    # Repository.
    repository: ensemble-runtime
    # Tag. Default: the chart's appVersion, followed by -cuda12.
    tag: ""
    # Digest. It takes precedence over the tag.
    digest: ""
  # The versions in these images. An ensemble whose pickles need others keeps its image.
  versions: [python==3.14, scikit-learn==1.10.0, xgboost==3.4.1]
  # Choose the image by each GPU's driver and compute capability. If false, every GPU gets the full image.
  matchGpus: true
  # Roll out these images to the ensembles that run others. The operator then gets permission to patch ensembles.
  autoUpgrade: false
  # Number of ensembles that autoUpgrade moves at a time.
  maxConcurrentUpgrades: 2
  # Pull policy of these images.
  pullPolicy: IfNotPresent
  # Platforms of these images, e.g. [linux/amd64, linux/arm64]. Other nodes are not used. Default: the operator's platform.
  platforms: []
  # Certificate authorities in PEM that the pods trust besides the public ones, e.g. with --set-file.
  caCertificates: ""
  # The proxy through which the pods reach model stores.
  proxy:
    # Proxy for http:// addresses, e.g. http://proxy.example.com:3128.
    http: ""
    # Proxy for https:// addresses.
    https: ""
    # Hosts and domains to reach directly, besides localhost, .svc, .cluster.local and the clouds' metadata servers.
    noProxy: []

# Number of operator pods. One is elected leader, and the others are standbys for high availability.
replicaCount: 1

# User and group of all pods. Fixed: 65532. Assigned: the namespace assigns them. Auto: Assigned on OpenShift, else Fixed.
userIds: Auto

# Cluster: read nodes and pods cluster-wide. Namespace: manage only the release's namespace, without a ClusterRole; this
# requires a static inventory.
scope: Cluster

# With scope Cluster, manage ensembles in these namespaces only, and grant write access nowhere else. Default: all namespaces.
watchNamespaces: []

# How ensembles in different namespaces are ranked. PriorityClass: by the PriorityClass of their pods, and victims are evicted
# within their disruption budgets. SpecPriority: by spec.priority, and victims are deleted; only for tenants who trust each other.
crossNamespacePreemption: PriorityClass

# The most CPU devices that a replica takes if its ensemble has neither an objective nor devices.max, unless its members need more.
# 0 means one for each member. Ensembles that were created with 0, or before release 0.8.0, keep that size.
defaultCpuDevices: 2

# Allow ensembles to run their authors' code: members and preprocessing steps in format Python, and spec.placement.image.
allowCustomCode: false

# Allow custom code in these namespaces only. A * matches any text.
customCodeNamespaces: []

# Allow pickles, and the Python modules that they import, in all namespaces. If false, they count as custom code.
allowPickle: true

# What spec.placement may add to pods.
placementPolicy:
  # Environment variables besides the built-in list. A * matches any text.
  env: []
  # Directories for volume mounts besides /data and /mnt.
  mountPaths: []
  # Secrets that variables and volumes may refer to. A * matches any text.
  secrets: []
  # Namespaces in which they may refer to any Secret of that namespace. A * matches any text.
  secretNamespaces: []
  # PersistentVolumeClaims that volumes may write to. A * matches any text.
  writableClaims: []
  # CSI drivers of ephemeral volumes, e.g. secrets-store.csi.k8s.io. A * matches any text.
  csiDrivers: []

# Defaults of all ensembles. Changing them restarts no pod, so they reach only new ones.
ensembleDefaults:
  # Labels of all their objects. Those in an ensemble's spec take precedence.
  labels: {}
  # Annotations of all their objects. Those in an ensemble's spec take precedence.
  annotations: {}
  # Tolerations of their pods, besides those in spec.placement.
  tolerations: []
  # RuntimeClass of their pods, with or without GPUs, unless spec.placement names one.
  runtimeClassName: ""
  # RuntimeClass of their pods with GPUs, e.g. nvidia, unless spec.placement names one. It takes precedence over runtimeClassName.
  gpuRuntimeClassName: ""

inventory:
  # A static list of nodes and GPUs, which overrides node labels and ResourceSlices.
  # [{name, gpus: {type, count, memoryMib}, cores, memoryMib}]
  static: []
  # Node pools that an autoscaler can scale up, also from zero.
  # [{name, labels, taints, gpus: {type, count, memoryMib}, cores, memoryMib, price, spot, maxNodes}]
  pools: []
  # An existing ConfigMap in the release's namespace that replaces `static` and `pools`. It needs the key nodes.yaml or
  # pools.yaml, and the label app.kubernetes.io/part-of=ensembles.
  existingConfigMap: ""

modelCache:
  # PersistentVolumeClaim that caches downloaded models. It must exist in each ensemble's namespace. Default: a cache per pod.
  claimName: ""
  # Size limit of the cache in MiB, or 0 for none. The least recently used models are evicted, unless they are in use.
  maxMib: 0

# Operator settings. Each becomes an environment variable, e.g. ENSEMBLES_DEBOUNCE_SECONDS.
settings:
  # Seconds to collect changes before a reconcile cycle starts.
  debounceSeconds: 0.1
  # Namespace of the cluster-wide leader election Lease. It must be the same for all releases. Default: kube-system.
  leaseNamespace: ""
  # Seconds between full relists, in case a watch missed events.
  resyncSeconds: 600
  # Planning time limit per cycle in seconds. The best plans so far are then used.
  planSeconds: 20
  # Maximum number of pods that one cycle deletes.
  maxPodChanges: 100
  # Seconds to wait for a node pool to scale up before trying others.
  nodePatienceSeconds: 600
  # Memory of each GPU that is reserved for the driver and the CUDA context, in MiB.
  gpuReserveMib: 600
  # DRA drivers that publish GPUs besides gpu.nvidia.com, in JSON, e.g. '{"gpu.example.com": {"product": "model"}}'.
  draDrivers: "{}"
  # Log level: DEBUG, INFO, WARNING or ERROR.
  logLevel: INFO
  # Log format: json (one object per line) or text.
  logFormat: json

ports:
  # Port of the operator's /healthz endpoint.
  liveness: 8080
  # Port of the operator's /metrics endpoint.
  metrics: 8081
  # Port of the eviction webhook. The firewall of a private GKE cluster lets the API server reach only 443 and 10250. On
  # Fargate, 10250 is taken.
  webhook: 10250

evictionWebhook:
  # Hold the eviction of a serving pod until its replacement is ready. It needs the scope Cluster.
  enabled: true
  # Maximum time of such a hold. EKS fails the update of a node group if a drain takes 15 minutes.
  maxHoldSeconds: 720

crds:
  # Install and upgrade the CustomResourceDefinitions with the chart.
  install: true
  # Keep the CRDs, and with them all ensembles, when Helm uninstalls the chart or Argo CD prunes or deletes it.
  keep: true

rbac:
  # Create the operator's RBAC roles and bindings.
  create: true
  # Aggregate permissions for ensembles into the built-in roles view, edit and admin.
  aggregate: true

serviceAccount:
  # Create the operator's ServiceAccount.
  create: true
  # Name of the ServiceAccount. Default: the release's full name.
  name: ""
  # Annotations of the ServiceAccount.
  annotations: {}

# Monitoring. The monitors and the rule require the Prometheus operator.
metrics:
  serviceMonitor:
    # Create a ServiceMonitor for the operator.
    enabled: false
    # Scrape interval.
    interval: 30s
    # Additional labels, by which Prometheus selects the monitor.
    labels: {}
  podMonitor:
    # Create a PodMonitor for the ensembles' pods.
    enabled: false
    # Scrape interval.
    interval: 15s
    # Additional labels, by which Prometheus selects the monitor.
    labels: {}
  prometheusRule:
    # Create a PrometheusRule with the alerts and the recording rules.
    enabled: false
    # Additional labels, by which Prometheus selects the rule.
    labels: {}
  dashboards:
    # Create ConfigMaps with the Grafana dashboards.
    enabled: false
    # Labels by which Grafana's sidecar finds the ConfigMaps.
    labels:
      grafana_dashboard: "1"
    # Annotations of the ConfigMaps, e.g. for the dashboard folder.
    annotations: {}

networkPolicy:
  # Create a NetworkPolicy for the operator's pods.
  enabled: false
  # NetworkPolicyPeers that may read /metrics. Default: all pods.
  metricsFrom: []
  # DNS ports. OpenShift uses 5353.
  dnsPorts: [53, 5353]
  # Target ports of the API server's Service.
  apiServerPorts: [443, 6443, 8443]
  ensembles:
    # Give each ensemble NetworkPolicies that admit only the operator and the peers below.
    enabled: false
    # NetworkPolicyPeers that may send requests. The default is every pod in the ensemble's namespace.
    clientsFrom: [{podSelector: {}}]
    # NetworkPolicyPeers that may read the pods' metrics, such as Prometheus. Default: networkPolicy.metricsFrom, if it lists any.
    metricsFrom: []

podDisruptionBudget:
  # Create a PodDisruptionBudget that keeps one operator pod running. With a single replica, it blocks node drains.
  enabled: false

# What `helm test` checks, besides serving a model on a CPU.
tests:
  gpu:
    # Serve a built-in ensemble on one free GPU of each type and driver version, and compare the results with a CPU's.
    # A type that only inventory.pools has makes its pool grow.
    enabled: false
    # Seconds to wait for free GPUs, images and results. Give `helm test` a longer --timeout.
    timeoutSeconds: 900
    # Settings of the GPU pods, as in an ensemble's spec.placement, e.g. tolerations, runtimeClassName or nodeSelector.
    # The pods run in the release's namespace, and also get global.imagePullSecrets.
    placement: {}

# Resources of the operator's container.
resources:
  requests:
    cpu: 100m
    memory: 256Mi
  limits:
    memory: 1Gi

# Node selector of the operator's pods.
nodeSelector: {}
# Tolerations of the operator's pods. The default moves the operator off a lost node after 30 seconds instead of 5 minutes.
tolerations:
  - key: node.kubernetes.io/unreachable
    operator: Exists
    effect: NoExecute
    tolerationSeconds: 30
  - key: node.kubernetes.io/not-ready
    operator: Exists
    effect: NoExecute
    tolerationSeconds: 30
# Affinity of the operator's pods.
affinity: {}
# PriorityClass of the operator's pods.
priorityClassName: ""
# Additional labels of the operator's pods.
podLabels: {}
# Annotations of the operator's pods.
podAnnotations: {}
# Additional environment variables of the operator's container.
extraEnv: []
# Additional volumes of the operator's pods.
extraVolumes: []
# Additional volume mounts of the operator's container.
extraVolumeMounts: []

# Additional objects to install. Strings in them are rendered as templates.
extraObjects: []
