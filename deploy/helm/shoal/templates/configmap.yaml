{{- $replicas := int .Values.replicaCount }}
{{- $settings := deepCopy .Values.settings }}
{{- include "shoal.checkSettings" $settings }}
{{- /* A node sees only a memory limit, of which it gives 67% to its entries. */}}
{{- if and (include "shoal.memory" .) (not ((.Values.resources).limits).memory) (not (hasKey $settings "max-memory")) }}
{{- $bytes := include "shoal.memory" . | include "shoal.bytes" | int64 }}
{{- $_ := set $settings "max-memory" (div (mul $bytes 67) 104857600 | max 1 | printf "%dMiB") }}
{{- end }}
{{- if and (ge $replicas 3) (not (hasKey $settings "quorum")) }}
{{- $_ := set $settings "quorum" (div $replicas 2 | add1) }}
{{- end }}
{{- /* Without a quorum, only a wait that outlasts a DNS cache of 30 s keeps new pods from starting separate clusters. */}}
{{- if and (ge $replicas 2) (lt (get $settings "quorum" | int) 2) (not (hasKey $settings "join-timeout")) }}
{{- $_ := set $settings "join-timeout" "35s" }}
{{- end }}
{{- /* The running nodes would reject the first new pod, and the rollout would stall there. */}}
{{- $fixed := printf "copies=%v cluster=%v" ($settings.copies | default 2) ($settings.cluster | default "shoal") }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (include "shoal.fullname" .) | dig "metadata" "annotations" "shoal/fixed-settings" $fixed }}
{{- if ne $installed $fixed }}
{{- fail (printf "settings.copies and settings.cluster cannot change in a running cluster (installed: %s; requested: %s); uninstall first, which empties the cache" $installed $fixed) }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "shoal.fullname" . }}
  labels:
    {{- include "shoal.labels" . | nindent 4 }}
  annotations:
    shoal/fixed-settings: {{ quote $fixed }}
data:
  {{- /* JSON values are valid TOML, whereas `toToml` writes integers as floats. */}}
  shoal.toml: |
    {{- range $key, $value := $settings }}
    {{ $key }} = {{ toJson $value }}
    {{- end }}
