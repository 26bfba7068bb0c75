# Three nodes and a Service for their clients. They need a Secret; see "Without Helm" in docs/deploy.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [shoal.yaml]
