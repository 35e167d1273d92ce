{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ merge (include "corelane.labels" . | fromYaml) .Values.serviceMonitor.labels | toJson }}
spec:
  selector:
    matchLabels: {{ include "corelane.labels" . }}
  endpoints:
    # Only the headless service has this port, so each broker is scraped once.
    - port: admin
      scheme: {{ include "corelane.adminScheme" . }}
      interval: {{ .Values.serviceMonitor.interval }}
      {{- with .Values.serviceMonitor.tlsConfig }}
      tlsConfig: {{ toJson . }}
      {{- end }}
      # The alert rules expect one job per cluster, whose name starts with "corelane".
      relabelings:
        - {action: replace, targetLabel: job, replacement: corelane/{{ .Release.Namespace }}/{{ .Release.Name }}}
{{- end }}
