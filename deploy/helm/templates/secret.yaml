{{- if not .Values.clusterSecret }}
{{- $name := print .Release.Name "-cluster" }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ include "corelane.labels" . }}
data:
  secret: {{ lookup "v1" "Secret" .Release.Namespace $name | dig "data" "secret" (randAlphaNum 64 | b64enc) }}
{{- end }}
