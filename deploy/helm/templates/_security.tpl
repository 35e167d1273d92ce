{{/* The security context of every pod. After `helm upgrade --reuse-values` from 0.1.0, the values lack fsGroup. */}}
{{- define "corelane.podSecurityContext" -}}
{{- $context := dict "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- $group := hasKey .Values "fsGroup" | ternary .Values.fsGroup 9092 }}
{{- if not (kindIs "string" $group) }}{{ $_ := set $context "fsGroup" (int64 $group) }}{{ end }}
{{- toJson $context }}
{{- end }}
