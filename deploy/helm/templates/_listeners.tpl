{{- /* The broker settings that define the Kafka listeners and all advertised addresses, as a YAML map. */}}
{{- define "corelane.listenerSettings" -}}
{{- $host := printf "$(POD).%s-nodes.%s.svc" .Release.Name .Release.Namespace }}
{{- $client := eq (include "corelane.access" .) "secured" | ternary "SASL_PLAINTEXT" "PLAINTEXT" }}
{{- if .Values.tls.secret }}{{ $client = "SASL_SSL" }}{{ end }}
{{- $listeners := list (print $client "://:9092") }}
{{- $advertised := list (printf "%s://%s:9092" $client $host) }}
{{- $protocols := list }}
{{- with include "corelane.loginPort" . }}
  {{- $listeners = append $listeners (print "LOGIN://:" .) }}
  {{- $advertised = append $advertised (printf "LOGIN://%s:%s" $host .) }}
  {{- $protocols = append $protocols "LOGIN:SASL_PLAINTEXT" }}
{{- end }}
{{- with .Values.service.kafkaDomain }}
  {{- $listeners = append $listeners "EXTERNAL://:9094" }}
  {{- $advertised = append $advertised (printf "EXTERNAL://$(POD).%s:9094" .) }}
  {{- $protocols = append $protocols "EXTERNAL:SASL_SSL" }}
{{- end }}
{{- $mode := .Values.nodeTls.mode }}
{{- if .Values.nodeTls.secret }}
  {{- $listeners = append $listeners "NODES://:9192" }}
  {{- $advertised = append $advertised (printf "NODES://%s:9192" $host) }}
  {{- $protocols = append $protocols "NODES:SSL" }}
controller.listener.names: NODES
listener.name.nodes.ssl.keystore.location: /etc/corelane-node-tls/tls.crt
listener.name.nodes.ssl.key.location: /etc/corelane-node-tls/tls.key
listener.name.nodes.ssl.truststore.location: /etc/corelane-node-tls/ca.crt
inter.broker.listener.name: {{ eq $mode "accept" | ternary $client "NODES" }}
  {{- if ne $mode "require" }}
inter.broker.alternate.listener.name: {{ eq $mode "accept" | ternary "NODES" $client }}
  {{- end }}
{{- else if eq $mode "prefer" }}
  {{- fail "nodeTls.mode=prefer requires nodeTls.secret" }}
{{- end }}
{{- with (include "corelane.ports" . | fromYaml).rocketmq }}
  {{- $listener := empty $.Values.tls.secret | ternary "ROCKETMQ" "ROCKETMQS" }}
  {{- $service := $.Values.rocketmq.advertisedHost | default (printf "%s.%s.svc" $.Release.Name $.Release.Namespace) }}
  {{- $advertised = append $advertised (printf "%s://%s:%d" $listener $service (int .)) }}
{{- end }}
advertised.listeners: {{ join "," $advertised }}
{{- if or $protocols .Values.tls.secret }}
listeners: {{ join "," $listeners }}
{{- end }}
{{- if $protocols }}
listener.security.protocol.map: {{ $client }}:{{ $client }},{{ join "," $protocols }}
{{- end }}
{{- end }}

{{- /* The scheme of the admin port: http or https. */}}
{{- define "corelane.adminScheme" -}}
{{ get .Values.settings "admin.listener" | toString | hasPrefix "https://" | ternary "https" "http" }}
{{- end }}
