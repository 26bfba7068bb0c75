# Objects are named RELEASE-shoal, or RELEASE if that contains "shoal" and the chart is not a subchart.
nameOverride: ""
fullnameOverride: ""
# Added to every object and pod.
commonLabels: {}

# Scale with this value, not with `kubectl scale`: with three or more replicas, the chart sets the quorum to a majority.
# Below the quorum, no pod is ready, and all requests fail.
replicaCount: 3

# The failure domain of a pod: the first of these that is not empty. If all machines are in one Kubernetes zone, use
# "$(MACHINE)", so that the replicas of a key are still on different machines.
zone: "$(KUBERNETES_ZONE),$(MACHINE)"

image:
  # global.imageRegistry, if set, replaces the registry in this name, or is prepended to a name without one.
  repository: shoal-cache
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The nodes do not call the Kubernetes API, and mount no token.
serviceAccount:
  create: false
  # Default: the name of the other objects if `create` is true, and otherwise the namespace's default account.
  name: ""
  annotations: {}

# The flags of `shoal node`, without the leading dashes. Running nodes reload log, access-log, slow-log-threshold and quorum; any other change triggers a
# rolling restart. copies and cluster cannot change after the install. If tls-cert is set, probes and URLs use TLS.
settings:
  log: info
  # A stopping pod keeps serving for this long, while Services and load balancers remove it.
  stop-delay: 10s

# At least stop-delay, plus drain-timeout (7 s by default), plus 3 s. `persistence` adds 30 s, in which a node saves 1.5 GiB. For more, add 20 s per GiB.
terminationGracePeriodSeconds: 30

# A volume for each pod, so that the keys outlast the deletion of all pods. It ties each pod to its volume's zone.
# To change these values in an installed release, see "Keeping the keys" in docs/deploy.md.
persistence:
  enabled: false
  # Default: the memory limit, or else the memory request.
  size: ""
  # Default: global.storageClass, global.defaultStorageClass, or the cluster's default class.
  storageClass: ""

# A Secret with the files that `shoal init` generates. By default, the first install generates one, and a second one for applications.
# Required if the chart is rendered without access to the cluster (`helm template`, Argo CD); see README.md.
existingSecret: ""

service:
  type: ClusterIP
  annotations: {}
  # For the type LoadBalancer. The NetworkPolicy must admit these clients too.
  loadBalancerSourceRanges: []
  # Both ports target the same node port, which serves both protocols.
  port: 8001
  redisPort: 6379

# Ports for Redis clients in Sentinel mode and in cluster mode. These clients then connect directly to pod addresses.
sentinel:
  enabled: false
  port: 26379
redisCluster:
  enabled: false
  port: 6380

# Only pods in the release's namespace can reach the nodes.
networkPolicy:
  enabled: true
  # Additional clients, as NetworkPolicy peers:
  #   - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: web}}
  extraFrom: []

# With a replication factor of 2, only one pod at a time may be evicted.
podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# A ServiceMonitor and alerts. Requires the Prometheus Operator.
monitoring:
  enabled: false
  # Labels that your Prometheus uses to select these objects.
  labels: {}
  # The NetworkPolicy admits Prometheus from this namespace.
  namespace: monitoring
  # The tlsConfig of the ServiceMonitor endpoint. Prometheus uses it to verify nodes that have certificates.
  tlsConfig: {}
  # The URL of docs/operations.md. If it is set, each alert has a `runbook_url`; otherwise, `runbook` names the section.
  runbookUrl: ""
  # A ConfigMap for Grafana's dashboard sidecar. The dashboard can show any cluster, so enable it in one release only.
  dashboard: false

# Entries use up to 67% of the memory limit, or of the request if there is no limit. Raise the CPU request with the load: a CPU-starved node is declared dead.
# A pod accepts 8 connections per MiB of the limit, so 4096 here, and at most 8192. settings.max-connections overrides this.
resources:
  requests: {cpu: 100m, memory: 512Mi}
  limits: {memory: 512Mi}

podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
# By default, pods prefer different hosts and zones. A value here replaces that default.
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

# Added to the pod and container specs. README.md has an example with a certificate from cert-manager.
extraContainers: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
