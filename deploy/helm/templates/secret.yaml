{{- if not .Values.clusterSecret }}
{{- $name := print .Release.Name "-cluster" }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{ include "corelane.labels" . }}
  {{- if .Values.alternateClusterSecret }}
  # The next step of the rotation sets clusterSecret, but still needs this Secret as the alternate.
  annotations: {helm.sh/resource-policy: keep}
  {{- end }}
data:
  secret: {{ lookup "v1" "Secret" .Release.Namespace $name | dig "data" "secret" (randAlphaNum 64 | b64enc) }}
{{- end }}
