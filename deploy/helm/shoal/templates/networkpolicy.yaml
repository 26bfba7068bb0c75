{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "shoal.fullname" . }}
  labels:
    {{- include "shoal.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "shoal.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Between nodes.
    - from:
        - podSelector:
            matchLabels:
              {{- include "shoal.selectorLabels" . | nindent 14 }}
      ports:
        - {port: 8001, protocol: TCP}
        - {port: 8001, protocol: UDP}
    # From clients. These are ports of the pod, so 8001 also covers the Service's Redis port.
    - from:
        - podSelector: {}
        {{- with .Values.networkPolicy.extraFrom }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - {port: 8001, protocol: TCP}
        {{- range include "shoal.redisPorts" . | fromYaml }}
        - {port: {{ . }}, protocol: TCP}
        {{- end }}
{{- end }}
