{{- if .Values.monitoring.enabled }}
{{- /* Every selector is restricted to this release's job. Otherwise, each release would repeat the alerts of all others. */}}
{{- $job := printf `job="shoal/%s/%s"` .Release.Namespace (include "shoal.fullname" .) }}
{{- $rules := .Files.Get "alerts.yaml" | replace `job=~"shoal(/.+)?"` $job }}
{{- $rules = regexReplaceAll `shoal_\w+` $rules (printf "${0}{%s}" $job) | replace `"}{` `", ` }}
{{- with .Values.monitoring.runbookUrl }}
{{- $rules = replace "runbook: docs/operations.md" (print "runbook_url: " .) $rules }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "shoal.fullname" . }}
  labels:
    {{- merge (dict) .Values.monitoring.labels (include "shoal.labels" . | fromYaml) | toYaml | nindent 4 }}
spec:
  {{- $rules | nindent 2 }}
{{- end }}
