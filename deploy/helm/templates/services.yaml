apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "corelane.labels" . }}
spec:
  selector: {{ include "corelane.labels" . }}
  ports:
    {{- range $protocol, $port := include "corelane.ports" . | fromYaml }}
    - {name: {{ $protocol }}, port: {{ int $port }}}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{ include "corelane.labels" . }}
spec:
  clusterIP: None
  # Nodes must resolve each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {{ include "corelane.labels" . }}
  ports: [{name: kafka, port: 9092}, {name: admin, port: 9644}]
