{{- include "corelane.checkAccess" . }}
{{- $namespace := .Release.Namespace }}
{{- $generated := list }}
{{- if and (not .Values.admin.secret) (include "corelane.adminSecret" .) }}
  {{- $generated = append $generated (dict "volume" "admin" "key" "password" "value" "admin.secret" "isUsed" true) }}
{{- end }}
{{- if not .Values.clusterSecret }}
  {{- $generated = append $generated (dict "volume" "cluster" "key" "secret" "value" "clusterSecret" "isUsed" (gt (int .Values.nodes) 1)) }}
{{- end }}
{{- $running := lookup "apps/v1" "StatefulSet" $namespace .Release.Name }}
{{- range $secret := $generated }}
{{- $name := printf "%s-%s" $.Release.Name .volume }}
{{- $existing := lookup "v1" "Secret" $namespace $name | dig "data" .key "" }}
{{- if and .isUsed (not $existing) }}
  {{- /* A list has no fields at all if Helm is not connected to a cluster. */}}
  {{- if not (lookup "apps/v1" "StatefulSet" $namespace "") }}
    {{- fail (printf "without a connection to Kubernetes, every run would generate another %s: name your own Secret in %s, or use --dry-run=server" .key .value) }}
  {{- end }}
  {{- range dig "spec" "template" "spec" "volumes" list $running }}
    {{- if eq .name $secret.volume }}
      {{- fail (printf "the pods use the %s in the Secret %s, and a generated one would differ: name a Secret with that %s in %s" $secret.key .secret.secretName $secret.key $secret.value) }}
    {{- end }}
  {{- end }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ include "corelane.labels" $ }}
  annotations:
    # The volumes outlive the release, and a rotation needs the old secret as its alternate.
    helm.sh/resource-policy: keep
    corelane/access: {{ include "corelane.access" $ }}
data:
  {{ .key }}: {{ $existing | default (randAlphaNum 48 | b64enc) }}
{{- end }}
