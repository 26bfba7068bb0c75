# For clients: any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "shoal.fullname" . }}
  labels:
    {{- include "shoal.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- include "shoal.selectorLabels" . | nindent 4 }}
  ports:
    - {name: shoal, port: {{ .Values.service.port }}, targetPort: shoal, protocol: TCP}
    - {name: redis, port: {{ .Values.service.redisPort }}, targetPort: shoal, protocol: TCP}
    {{- range $name, $port := include "shoal.redisPorts" . | fromYaml }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}, protocol: TCP}
    {{- end }}
---
# For discovery: the addresses of all pods, including those that have not joined yet.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "shoal.fullname" . }}-nodes
  labels:
    {{- include "shoal.labels" . | nindent 4 }}
    app.kubernetes.io/component: discovery
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "shoal.selectorLabels" . | nindent 4 }}
  ports:
    - {name: shoal, port: 8001, targetPort: shoal, protocol: TCP}
    - {name: gossip, port: 8001, targetPort: gossip, protocol: UDP}
    {{- range $name, $port := include "shoal.redisPorts" . | fromYaml }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}, protocol: TCP}
    {{- end }}
