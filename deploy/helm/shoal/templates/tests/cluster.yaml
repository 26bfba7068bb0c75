{{- define "shoal.testContainer" -}}
image: {{ include "shoal.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
env:
  - {name: SHOAL_NODE, value: "{{ include "shoal.host" . }}:{{ .Values.service.port }}"}
  {{- include "shoal.clientEnv" . | nindent 2 }}
resources:
  requests: {cpu: 10m, memory: 64Mi}
  limits: {memory: 64Mi}
{{- with .Values.securityContext }}
securityContext:
  {{- toYaml . | nindent 2 }}
{{- end }}
volumeMounts:
  - {name: secrets, mountPath: /run/secrets/shoal, readOnly: true}
  {{- with .Values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end -}}
# Checks that all replicas form one cluster, and that a value written through the Service can be read back. The image has no shell,
# so each step is a container.
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "shoal.fullname" . }}-test
  labels:
    {{- include "shoal.labels" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "shoal.podSpec" . | nindent 2 }}
  restartPolicy: Never
  initContainers:
    - name: wait
      args: [wait, --healthy={{ .Values.replicaCount }}]
      {{- include "shoal.testContainer" . | nindent 6 }}
    - name: put
      args: [put, helm-test, passed, --ttl=300]
      {{- include "shoal.testContainer" . | nindent 6 }}
  containers:
    - name: get
      args: [get, helm-test]
      {{- include "shoal.testContainer" . | nindent 6 }}
  volumes:
    - name: secrets
      secret:
        secretName: {{ include "shoal.secretName" . }}
        defaultMode: 0440
        items: [{key: admin-key, path: admin-key}]
    {{- with .Values.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
