{{- /*
Users edit these Secrets, so they must not be part of a revision: a rollback would restore revoked keys. Helm creates a hook once and
never modifies it, even on rollback or uninstall. The hooks are rendered only while the nodes' Secret does not exist.
*/}}
{{- if include "shoal.generatesSecrets" . }}
{{- $admin := printf "admin.%s" (randAlphaNum 43) }}
{{- $metrics := printf "metrics.%s" (randAlphaNum 43) }}
{{- $app := printf "app.%s" (randAlphaNum 43) -}}
# For the nodes: the files that `shoal init` generates.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "shoal.fullname" . }}
  labels:
    {{- include "shoal.labels" . | nindent 4 }}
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
    {{- include "shoal.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-2"
stringData:
  password: {{ $app }}
  url: redis{{ include "shoal.tls" . }}://default:{{ $app }}@{{ include "shoal.host" . }}:{{ .Values.service.redisPort }}
{{- end }}
