{{- define "shoal.name" -}}
{{ .Values.nameOverride | default .Chart.Name | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/*
A subchart never uses the bare release name, which belongs to its parent. The limit is 52 characters, because a StatefulSet appends 11
to form a label of at most 63. A longer name is truncated and ends in a hash, to avoid collisions.
*/}}
{{- define "shoal.fullname" -}}
{{- $name := include "shoal.name" . }}
{{- $full := and .Chart.IsRoot (contains $name .Release.Name) | ternary .Release.Name (printf "%s-%s" .Release.Name $name) }}
{{- $full = .Values.fullnameOverride | default $full | lower | replace "." "-" }}
{{- if gt (len $full) 52 }}
{{- $full = printf "%s-%s" (trunc 43 $full | trimSuffix "-") (sha256sum $full | trunc 8) }}
{{- end }}
{{- $full }}
{{- end }}

{{- define "shoal.labels" -}}
app.kubernetes.io/name: {{ include "shoal.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 }}
{{- /* The chart's own labels win, because selectors depend on them. */}}
{{- with omit .Values.commonLabels "app.kubernetes.io/name" "app.kubernetes.io/instance" "app.kubernetes.io/component" "app.kubernetes.io/version" "app.kubernetes.io/managed-by" "helm.sh/chart" }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The component label keeps the `helm test` pod out of the Services. */}}
{{- define "shoal.selectorLabels" -}}
app.kubernetes.io/name: {{ include "shoal.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: node
{{- end }}

{{- define "shoal.image" -}}
{{- $repository := .Values.image.repository }}
{{- with (.Values.global).imageRegistry }}
{{- /* As in Docker, the first component is a registry if it has a dot or a port, or is localhost. */}}
{{- $repository = printf "%s/%s" (trimSuffix "/" .) (regexReplaceAll "^([^/]*[.:][^/]*|localhost)/" $repository "") }}
{{- end }}
{{- /* A number from a values file is a float, which only `toJson` prints without an exponent. */}}
{{- $repository }}:{{ .Values.image.tag | default .Chart.AppVersion | toJson | trimAll `"` }}
{{- end }}

{{- define "shoal.serviceAccountName" -}}
{{ .Values.serviceAccount.name | default (.Values.serviceAccount.create | ternary (include "shoal.fullname" .) "") }}
{{- end }}

{{- define "shoal.secretName" -}}
{{ .Values.existingSecret | default (include "shoal.fullname" .) }}
{{- end }}

{{/* Not empty if this install or upgrade generates the Secrets. */}}
{{- define "shoal.generatesSecrets" -}}
{{ if not (or .Values.existingSecret (lookup "v1" "Secret" .Release.Namespace (include "shoal.fullname" .))) }}true{{ end }}
{{- end }}

{{- define "shoal.host" -}}
{{ include "shoal.fullname" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The "s" of https and rediss, if the nodes have a certificate. */}}
{{- define "shoal.tls" -}}
{{ if get .Values.settings "tls-cert" }}s{{ end }}
{{- end }}

{{/* The optional Redis ports that are enabled, as YAML: name to number. */}}
{{- define "shoal.redisPorts" -}}
{{- if .Values.sentinel.enabled }}
redis-sentinel: {{ .Values.sentinel.port }}
{{- end }}
{{- if .Values.redisCluster.enabled }}
redis-cluster: {{ .Values.redisCluster.port }}
{{- end }}
{{- end }}

{{/* The environment that `shoal` commands in a pod need to call a node. These commands do not read the configuration file. */}}
{{- define "shoal.clientEnv" -}}
- {name: SHOAL_KEY_FILE, value: /run/secrets/shoal/admin-key}
{{- range $setting := list "tls-ca" "tls-cert" "tls-key" "tls-server-name" }}
{{- with get $.Values.settings $setting }}
- {name: SHOAL_{{ $setting | upper | replace "-" "_" }}, value: {{ quote . }}}
{{- end }}
{{- end }}
{{- end }}

{{/* The part of a pod's spec that the nodes and `helm test` share. */}}
{{- define "shoal.podSpec" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with include "shoal.serviceAccountName" . }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- range $field := list "imagePullSecrets" "priorityClassName" "nodeSelector" "tolerations" }}
{{- with get $.Values $field }}
{{ dict $field . | toYaml }}
{{- end }}
{{- end }}
{{- with .Values.podSecurityContext }}
securityContext:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The part of a container's spec that a node and its init container share. Equal resources preserve the pod's QoS class. */}}
{{- define "shoal.container" -}}
image: {{ include "shoal.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- range $field := list "resources" "securityContext" }}
{{- with get $.Values $field }}
{{ dict $field . | toYaml }}
{{- end }}
{{- end }}
{{- end }}
