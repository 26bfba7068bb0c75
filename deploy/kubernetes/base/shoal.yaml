# Generated from deploy/helm/shoal by `make manifests`. Do not edit.
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shoal
  labels:
    app.kubernetes.io/name: "shoal"
    app.kubernetes.io/instance: "shoal"
    app.kubernetes.io/version: "0.2.0"
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: "shoal"
      app.kubernetes.io/instance: "shoal"
      app.kubernetes.io/component: node
  policyTypes: [Ingress]
  ingress:
    # Between nodes.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: "shoal"
              app.kubernetes.io/instance: "shoal"
              app.kubernetes.io/component: node
      ports:
        - {port: 8001, protocol: TCP}
        - {port: 8001, protocol: UDP}
    # From clients. These are ports of the pod, so 8001 also covers the Service's Redis port.
    - from:
        - podSelector: {}
      ports:
        - {port: 8001, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shoal
  labels:
    app.kubernetes.io/name: "shoal"
    app.kubernetes.io/instance: "shoal"
    app.kubernetes.io/version: "0.2.0"
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: "shoal"
      app.kubernetes.io/instance: "shoal"
      app.kubernetes.io/component: node
  maxUnavailable: 1
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: shoal
  labels:
    app.kubernetes.io/name: "shoal"
    app.kubernetes.io/instance: "shoal"
    app.kubernetes.io/version: "0.2.0"
  annotations:
    shoal/fixed-settings: "copies=2 cluster=shoal"
data:
  shoal.toml: |
    log = "info"
    quorum = 2
    stop-delay = "10s"
---
# For clients: any ready node.
apiVersion: v1
kind: Service
metadata:
  name: shoal
  labels:
    app.kubernetes.io/name: "shoal"
    app.kubernetes.io/instance: "shoal"
    app.kubernetes.io/version: "0.2.0"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: "shoal"
    app.kubernetes.io/instance: "shoal"
    app.kubernetes.io/component: node
  ports:
    - {name: shoal, port: 8001, targetPort: shoal, protocol: TCP}
    - {name: redis, port: 6379, targetPort: shoal, protocol: TCP}
---
# For discovery: the addresses of all pods, including those that have not joined yet.
apiVersion: v1
kind: Service
metadata:
  name: shoal-nodes
  labels:
    app.kubernetes.io/name: "shoal"
    app.kubernetes.io/instance: "shoal"
    app.kubernetes.io/version: "0.2.0"
    app.kubernetes.io/component: discovery
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: "shoal"
    app.kubernetes.io/instance: "shoal"
    app.kubernetes.io/component: node
  ports:
    - {name: shoal, port: 8001, targetPort: shoal, protocol: TCP}
    - {name: gossip, port: 8001, targetPort: gossip, protocol: UDP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shoal
  labels:
    app.kubernetes.io/name: "shoal"
    app.kubernetes.io/instance: "shoal"
    app.kubernetes.io/version: "0.2.0"
spec:
  replicas: 3
  serviceName: shoal-nodes
  selector:
    matchLabels:
      app.kubernetes.io/name: "shoal"
      app.kubernetes.io/instance: "shoal"
      app.kubernetes.io/component: node
  # No pod is ready until a quorum is running, so pods must start together. An update still replaces one pod at a time.
  podManagementPolicy: Parallel
  template:
    metadata:
      labels:
        app.kubernetes.io/component: node
        app.kubernetes.io/instance: shoal
        app.kubernetes.io/name: shoal
      annotations:
        kubectl.kubernetes.io/default-container: shoal
        # Covers the settings that need a restart. The quorum is not among them, so scaling restarts no pod.
        checksum/settings: "2b5d639f99abbbe61e7b37c91d98b83a4797d02753aafe4cbf1e35dcb960fbe2"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        fsGroup: 65532
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: "shoal"
                    app.kubernetes.io/instance: "shoal"
                    app.kubernetes.io/component: node
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: "shoal"
              app.kubernetes.io/instance: "shoal"
              app.kubernetes.io/component: node
      # The kubelet reports a pod's address only after it has started a container. If that were the node, its first lookup of --join
      # would find no address, and the cluster DNS would cache that for up to 30 s.
      initContainers:
        - name: publish-address
          image: "shoal-cache:0.2.0"
          imagePullPolicy: IfNotPresent
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: 100m
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          args: [--version]
      containers:
        - name: shoal
          image: "shoal-cache:0.2.0"
          imagePullPolicy: IfNotPresent
          resources:
            limits:
              memory: 512Mi
            requests:
              cpu: 100m
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          args:
            - node
            - --config=/etc/shoal/shoal.toml
            - --join=shoal-nodes:8001
            - --cluster-secret-file=/run/secrets/shoal/cluster-secret
            - --api-keys-file=/run/secrets/shoal/api-keys
          env:
            - {name: SHOAL_KEY_FILE, value: /run/secrets/shoal/admin-key}
            # Kubernetes 1.35 copies the zone label from the machine to the pod. Without it, the machine is the zone.
            - {name: KUBERNETES_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: SHOAL_ZONE, value: "$(KUBERNETES_ZONE),$(MACHINE)"}
          ports:
            - {name: shoal, containerPort: 8001, protocol: TCP}
            - {name: gossip, containerPort: 8001, protocol: UDP}
          # Until a new pod passes this probe, other pods may hold the only replica of some entries, so an update waits for it.
          # The readiness probe is weaker: a pod stays in the Service while the cluster repairs the loss of another one.
          startupProbe:
            httpGet: {path: /readyz, port: shoal, scheme: HTTP}
            periodSeconds: 1
            failureThreshold: 3600
          readinessProbe:
            httpGet: {path: /api/v1/health, port: shoal, scheme: HTTP}
            periodSeconds: 2
            failureThreshold: 1
          livenessProbe:
            httpGet: {path: /livez, port: shoal, scheme: HTTP}
            periodSeconds: 5
            failureThreshold: 6
          volumeMounts:
            # Mount whole directories, because the kubelet does not update subPath mounts.
            - {name: settings, mountPath: /etc/shoal, readOnly: true}
            - {name: secrets, mountPath: /run/secrets/shoal, readOnly: true}
      volumes:
        - name: settings
          configMap: {name: shoal}
        - name: secrets
          secret: {secretName: shoal, defaultMode: 0440}
