apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{ include "corelane.labels" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "corelane.labels" . }}
