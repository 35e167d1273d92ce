{{- /* The client ports of the brokers, as a YAML map from name to number. */}}
{{- define "corelane.ports" -}}
{{- $isPlain := empty .Values.tls.secret -}}
kafka: 9092
{{- with include "corelane.loginPort" . }}
kafka-login: {{ . }}
{{- end }}
{{- if .Values.amqp.enabled }}
amqp: {{ .Values.amqp.port | default (ternary 5672 5671 $isPlain) }}
management: {{ .Values.amqp.managementPort | default (ternary 15672 15671 $isPlain) }}
{{- end }}
{{- if .Values.mqtt.enabled }}
mqtt: {{ .Values.mqtt.port | default (ternary 1883 8883 $isPlain) }}
{{- end }}
{{- if .Values.stomp.enabled }}
stomp: {{ .Values.stomp.port | default (ternary 61613 61614 $isPlain) }}
{{- end }}
{{- if (.Values.rocketmq).enabled }}
rocketmq: {{ .Values.rocketmq.port | default (ternary 9876 9877 $isPlain) }}
{{- end }}
{{- end }}
