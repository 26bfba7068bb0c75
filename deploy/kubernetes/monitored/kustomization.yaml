# The base, plus a ServiceMonitor that makes the Prometheus Operator scrape every node. The alerts are in deploy/prometheus/alerts.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base, monitoring.yaml]
