{{- $scheme := printf "http%s" (include "shoal.tls" .) | upper }}
{{- $redisPorts := include "shoal.redisPorts" . | fromYaml -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "shoal.fullname" . }}
  labels:
    {{- include "shoal.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicaCount }}
  serviceName: {{ include "shoal.fullname" . }}-nodes
  selector:
    matchLabels:
      {{- include "shoal.selectorLabels" . | nindent 6 }}
  # No pod is ready until a quorum is running, so pods must start together. An update still replaces one pod at a time.
  podManagementPolicy: Parallel
  template:
    metadata:
      labels:
        {{- merge (include "shoal.selectorLabels" . | fromYaml) .Values.podLabels .Values.commonLabels | toYaml | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: shoal
        # Covers the settings that need a restart. The quorum is not among them, so scaling restarts no pod.
        checksum/settings: {{ omit .Values.settings "log" "access-log" "slow-log-threshold" "quorum" "join-timeout" | toJson | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "shoal.podSpec" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add .Values.terminationGracePeriodSeconds (ternary 30 0 .Values.persistence.enabled) }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "shoal.selectorLabels" . | nindent 20 }}
        {{- end }}
      topologySpreadConstraints:
        {{- with .Values.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "shoal.selectorLabels" . | nindent 14 }}
        {{- end }}
      # The kubelet reports a pod's address only after it has started a container. If that were the node, its first lookup of --join
      # would find no address, and the cluster DNS would cache that for up to 30 s.
      initContainers:
        - name: publish-address
          {{- include "shoal.container" . | nindent 10 }}
          args: [--version]
      containers:
        - name: shoal
          {{- include "shoal.container" . | nindent 10 }}
          args:
            - node
            - --config=/etc/shoal/shoal.toml
            - --join={{ include "shoal.fullname" . }}-nodes:8001
            - --cluster-secret-file=/run/secrets/shoal/cluster-secret
            - --api-keys-file=/run/secrets/shoal/api-keys
            {{- if .Values.persistence.enabled }}
            - --data-dir=/data
            {{- end }}
            {{- range $name, $port := $redisPorts }}
            - --{{ $name }}-listen=:{{ $port }}
            {{- end }}
          env:
            {{- include "shoal.clientEnv" . | nindent 12 }}
            # Kubernetes 1.35 copies the zone label from the machine to the pod. Without it, the machine is the zone.
            - {name: KUBERNETES_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: SHOAL_ZONE, value: {{ quote .Values.zone }}}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: shoal, containerPort: 8001, protocol: TCP}
            - {name: gossip, containerPort: 8001, protocol: UDP}
            {{- range $name, $port := $redisPorts }}
            - {name: {{ $name }}, containerPort: {{ $port }}, protocol: TCP}
            {{- end }}
          # Until a new pod passes this probe, other pods may hold the only replica of some entries, so an update waits for it.
          # The readiness probe is weaker: a pod stays in the Service while the cluster repairs the loss of another one.
          startupProbe:
            httpGet: {path: /readyz, port: shoal, scheme: {{ $scheme }}}
            periodSeconds: 1
            failureThreshold: 3600
          readinessProbe:
            httpGet: {path: /api/v1/health, port: shoal, scheme: {{ $scheme }}}
            periodSeconds: 2
            failureThreshold: 1
          livenessProbe:
            httpGet: {path: /livez, port: shoal, scheme: {{ $scheme }}}
            periodSeconds: 5
            failureThreshold: 6
          volumeMounts:
            # Mount whole directories, because the kubelet does not update subPath mounts.
            - {name: settings, mountPath: /etc/shoal, readOnly: true}
            - {name: secrets, mountPath: /run/secrets/shoal, readOnly: true}
            {{- if .Values.persistence.enabled }}
            - {name: data, mountPath: /data}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: settings
          configMap: {name: {{ include "shoal.fullname" . }}}
        - name: secrets
          secret: {secretName: {{ include "shoal.secretName" . }}, defaultMode: 0440}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- if .Values.persistence.enabled }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass | default (.Values.global).storageClass | default (.Values.global).defaultStorageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size | default (include "shoal.memory" .) | required "persistence.size is required if the pods have no memory limit or request" | quote }}
  {{- end }}
