{{- if .Values.monitoring.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "shoal.fullname" . }}
  labels:
    {{- merge (dict) .Values.monitoring.labels (include "shoal.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ include "shoal.name" . | quote }}
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
      app.kubernetes.io/component: discovery
  endpoints:
    - port: shoal
      path: /metrics
      interval: 15s
      {{- if include "shoal.tls" . }}
      scheme: https
      {{- end }}
      {{- with .Values.monitoring.tlsConfig }}
      tlsConfig:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      authorization:
        credentials: {name: {{ include "shoal.secretName" . }}, key: metrics-key}
      # The dashboard and the alerts tell clusters apart by their job.
      relabelings:
        - action: replace
          sourceLabels: [__meta_kubernetes_namespace]
          targetLabel: job
          replacement: shoal/$1/{{ include "shoal.fullname" . }}
{{- if .Values.networkPolicy.enabled }}
---
# Allows traffic from Prometheus by namespace name, a label that tenants cannot set.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "shoal.fullname" . }}-monitoring
  labels:
    {{- include "shoal.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "shoal.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote .Values.monitoring.namespace }}}}
          podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}
      ports:
        - {port: 8001, protocol: TCP}
{{- end }}
{{- end }}
