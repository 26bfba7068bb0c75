{{- if .Values.podDisruptionBudget.enabled -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "shoal.fullname" . }}
  labels:
    {{- include "shoal.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "shoal.selectorLabels" . | nindent 6 }}
  maxUnavailable: {{ .Values.podDisruptionBudget.maxUnavailable }}
{{- end }}
