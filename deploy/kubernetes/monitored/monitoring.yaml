# Generated from deploy/helm/shoal by `make manifests`. Do not edit.
---
# Allows traffic from Prometheus by namespace name, a label that tenants cannot set.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shoal-monitoring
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
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: "monitoring"}}
          podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}
      ports:
        - {port: 8001, protocol: TCP}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: shoal
  labels:
    app.kubernetes.io/instance: shoal
    app.kubernetes.io/name: shoal
    app.kubernetes.io/version: 0.2.0
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: "shoal"
      app.kubernetes.io/instance: "shoal"
      app.kubernetes.io/component: discovery
  endpoints:
    - port: shoal
      path: /metrics
      interval: 15s
      authorization:
        credentials: {name: shoal, key: metrics-key}
      # The dashboard and the alerts tell clusters apart by their job.
      relabelings:
        - action: replace
          sourceLabels: [__meta_kubernetes_namespace]
          targetLabel: job
          replacement: shoal/$1/shoal
