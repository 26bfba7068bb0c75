{{/* The bytes of a size of shoal, or of a quantity of Kubernetes. A number from a values file is a float, which `toString` prints with an exponent. */}}
{{- define "shoal.bytes" -}}
{{- $text := toString . | lower }}
{{- $number := regexFind "^[0-9.]+(e[+]?[0-9]+)?" $text }}
{{- $factors := dict "" 1 "k" 1e3 "m" 1e6 "g" 1e9 "t" 1e12 "ki" 1024 "mi" 1048576 "gi" 1073741824 "ti" 1099511627776 }}
{{- mulf $number (trimPrefix $number $text | trim | trimSuffix "b" | get $factors) | int64 }}
{{- end }}

{{- define "shoal.milliseconds" -}}
{{- $total := 0 }}
{{- range regexFindAll "[0-9.]+[a-z]+" (toString . | lower | nospace) -1 }}
{{- $total = get (dict "ms" 1 "s" 1e3 "m" 6e4 "h" 36e5) (regexFind "[a-z]+" .) | mulf (regexFind "[0-9.]+" .) | addf $total }}
{{- end }}
{{- int64 $total }}
{{- end }}

{{- define "shoal.count" -}}
{{ float64 . | int64 }}
{{- end }}

{{/* Fails for a setting outside the range that a node accepts. The schema can check only its form. */}}
{{- define "shoal.checkSettings" -}}
{{- $settings := . }}
{{- range list
  "bytes 1MiB 1000000TiB max-memory"
  "bytes 1MiB 1TiB max-body-memory"
  "bytes 1B 1GiB max-value-size"
  "milliseconds 1s 60s request-timeout"
  "milliseconds 1s 1h body-timeout header-timeout idle-timeout join-timeout"
  "milliseconds 0s 1h drain-timeout repair-delay slow-log-threshold stop-delay"
  "count 1 8 copies"
  "count 1 256 ordered-commands"
  "count 1 1024 threads"
  "count 0 65535 quorum"
  "count 0 100000 max-event-streams"
  "count 1 1000000 max-connections max-connections-per-address max-requests"
}}
{{- $words := splitList " " . }}
{{- $unit := printf "shoal.%s" (first $words) }}
{{- $lowest := index $words 1 }}
{{- $highest := index $words 2 }}
{{- range slice $words 3 }}
{{- if hasKey $settings . }}
{{- $value := get $settings . | include $unit | int64 }}
{{- if or (lt $value (include $unit $lowest | int64)) (gt $value (include $unit $highest | int64)) }}
{{- fail (printf "settings.%s must be from %s to %s" . $lowest $highest) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* The memory of a pod: its limit, or else its request. */}}
{{- define "shoal.memory" -}}
{{- with ((.Values.resources).limits).memory | default ((.Values.resources).requests).memory }}
{{- toJson . | trimAll `"` }}
{{- end }}
{{- end }}
