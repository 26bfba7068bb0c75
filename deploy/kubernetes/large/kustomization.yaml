# An example overlay: five nodes on five hosts with 8 GiB each, two thirds of it for entries.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../base]
images: [{name: shoal-cache, newName: registry.example/shoal-cache, newTag: 0.2.0}]
replicas: [{name: shoal, count: 5}]
patches:
  # The quorum must stay a majority of the replicas.
  - patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata:
        name: shoal
      data:
        shoal.toml: |
          quorum = 3
          stop-delay = "10s"
  - patch: |
      apiVersion: apps/v1
      kind: StatefulSet
      metadata:
        name: shoal
      spec:
        template:
          spec:
            affinity:
              podAntiAffinity:
                preferredDuringSchedulingIgnoredDuringExecution: null
                requiredDuringSchedulingIgnoredDuringExecution:
                  - topologyKey: kubernetes.io/hostname
                    labelSelector:
                      matchLabels: {app.kubernetes.io/name: shoal, app.kubernetes.io/instance: shoal, app.kubernetes.io/component: node}
            containers:
              - name: shoal
                resources:
                  requests: {cpu: "2", memory: 8Gi}
                  limits: {memory: 8Gi}
