# Objects are named RELEASE-shoal, or RELEASE if that contains "shoal" and the chart is not a subchart.
nameOverride: ""
fullnameOverride: ""

# Scale with this value, not with `kubectl scale`: from three replicas on, the chart sets the quorum to a majority.
replicaCount: 3

image:
  repository: shoal
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The flags of `shoal node`, without their dashes. A change replaces the pods one at a time, except that running nodes reload log,
# access-log and quorum. copies and cluster are fixed at the install. With tls-cert, probes and URLs use TLS.
settings:
  log: info
  # A stopping pod serves on for this long, while Services and load balancers remove it.
  stop-delay: 10s

# At least stop-delay, plus drain-timeout (7 s by default), plus 3 s.
terminationGracePeriodSeconds: 30

# A Secret with the files that `shoal init` makes. By default, the first install generates one, and a second one for applications.
# Required where the chart is rendered without access to the cluster (`helm template`, Argo CD): each run would generate new keys.
existingSecret: ""

service:
  type: ClusterIP
  annotations: {}
  # Both ports lead to the same port of a node, which speaks both protocols.
  port: 8001
  redisPort: 6379

# Ports for Redis clients in Sentinel mode and in cluster mode. These clients go on to connect to pod addresses.
sentinel:
  enabled: false
  port: 26379
redisCluster:
  enabled: false
  port: 6380

# Only pods of the release's namespace reach the nodes.
networkPolicy:
  enabled: true
  # Further clients, as NetworkPolicy peers:
  #   - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: web}}
  extraFrom: []

# With two copies of each entry, one pod at a time may be evicted.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# A ServiceMonitor and alerts. Requires the Prometheus Operator.
monitoring:
  enabled: false
  # The labels by which your Prometheus selects them.
  labels: {}
  # The NetworkPolicy admits Prometheus from this namespace.
  namespace: monitoring
  # How Prometheus verifies the nodes, if they have certificates: the field of a ServiceMonitor endpoint.
  tlsConfig: {}

# Entries take 67 % of the memory limit. Raise the CPU request with the load: a starved node is declared dead.
resources:
  requests: {cpu: 100m, memory: 512Mi}
  limits: {memory: 512Mi}

podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
# By default, pods prefer different machines and zones. A value here replaces that default.
affinity: {}
topologySpreadConstraints: []

# On OpenShift, set the three IDs to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  # This group may read the mounted Secret.
  fsGroup: 65532
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# As in a pod and its container. README.md has an example with a certificate from cert-manager.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
