{{- if .Values.monitoring.dashboard -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "shoal.fullname" . }}-dashboard
  labels:
    {{- merge (dict) .Values.monitoring.labels (dict "grafana_dashboard" "1") (include "shoal.labels" . | fromYaml) | toYaml | nindent 4 }}
data:
  shoal.json: |
    {{- .Files.Get "dashboard.json" | nindent 4 }}
{{- end }}
