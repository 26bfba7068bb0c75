{{- /*
Users edit these Secrets, so they must not be part of a revision: a rollback would restore revoked keys. Helm creates a hook once and
never modifies it, even on rollback or uninstall. The hooks are rendered only while the nodes' Secret does not exist.
*/}}
{{- if include "shoal.generatesSecrets" . }}
{{- /* Without a cluster, every lookup is empty. With one, a list is an object, even if the namespace does not exist yet. */}}
{{- if not (lookup "v1" "Service" .Release.Namespace "") }}
{{- fail "existingSecret is required when the chart is rendered without access to the cluster (Argo CD, helm template), because each rendering would replace all credentials. See \"Argo CD\" in the chart's README. For a preview, pass --dry-run=server" }}
{{- end }}
{{- /* Argo CD can take an object with the instance label for its own, and prune it. */}}
{{- $labels := omit (include "shoal.labels" . | fromYaml) "app.kubernetes.io/instance" | toYaml }}
{{- $admin := printf "admin.%s" (randAlphaNum 43) }}
{{- $metrics := printf "metrics.%s" (randAlphaNum 43) }}
{{- $app := printf "app.%s" (randAlphaNum 43) -}}
# For the nodes: the files that `shoal init` generates.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "shoal.fullname" . }}
  labels:
    {{- $labels | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    # Created last, because later runs assume that both Secrets exist if this one does.
    helm.sh/hook-weight: "-1"
stringData:
  cluster-secret: shoal-secret-{{ randBytes 32 | replace "+" "-" | replace "/" "_" | trimSuffix "=" }}
  admin-key: {{ $admin }}
  metrics-key: {{ $metrics }}
  api-keys: |
    admin {{ sha256sum $admin }} read,write,metrics,operate
    metrics {{ sha256sum $metrics }} metrics
    app {{ sha256sum $app }} read,write
---
# For applications.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "shoal.fullname" . }}-app
  labels:
    {{- $labels | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-2"
stringData:
  password: {{ $app }}
  url: redis{{ include "shoal.tls" . }}://default:{{ $app }}@{{ include "shoal.host" . }}:{{ .Values.service.redisPort }}
{{- end }}
