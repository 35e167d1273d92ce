{{- define "corelane.labels" -}}
{app.kubernetes.io/name: corelane, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}
