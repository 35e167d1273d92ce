{{- $service := .Values.service }}
{{- if and (or $service.kafkaDomain $service.loadBalancerSourceRanges) (ne $service.type "LoadBalancer") }}
  {{- fail "service.kafkaDomain and service.loadBalancerSourceRanges require service.type=LoadBalancer" }}
{{- end }}
{{- if ne $service.type "ClusterIP" }}
{{- $labels := include "corelane.labels" . | fromYaml }}
{{- $ports := list }}
{{- range $protocol, $port := include "corelane.ports" . | fromYaml }}
  {{- if has $protocol $service.protocols }}{{ $ports = append $ports (dict "name" $protocol "port" (int $port)) }}{{ end }}
{{- end }}
{{- if and (.Values.rocketmq).enabled (has "rocketmq" $service.protocols) }}
  {{- if not (and .Values.rocketmq.secret .Values.rocketmq.advertisedHost (eq $service.type "LoadBalancer")) }}
    {{- fail "rocketmq in service.protocols requires rocketmq.secret, rocketmq.advertisedHost and service.type=LoadBalancer" }}
  {{- end }}
{{- end }}
{{- $targets := list }}
{{- if $service.kafkaDomain }}
  {{- if not .Values.tls.secret }}{{ fail "service.kafkaDomain requires tls.secret, or records would leave Kubernetes unencrypted" }}{{ end }}
  {{- $kafka := dict "name" "kafka" "port" 9094 }}
  {{- $ports = append $ports $kafka }}
  {{- range until (int .Values.nodes) }}
    {{- $pod := printf "%s-%d" $.Release.Name . }}
    {{- $targets = append $targets (dict "name" $pod "ports" (list $kafka) "isPod" true) }}
  {{- end }}
{{- end }}
{{- if not $ports }}
  {{- fail (printf "service.type=%s has nothing to expose: enable one of service.protocols, or set service.kafkaDomain" $service.type) }}
{{- end }}
{{- range append $targets (dict "name" .Release.Name "ports" $ports) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}-external
  labels: {{ toJson $labels }}
  annotations: {{ toJson $service.annotations | replace "$(NAME)" .name }}
spec:
  type: {{ $service.type }}
  externalTrafficPolicy: {{ $service.externalTrafficPolicy }}
  {{- with $service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  ports: {{ toJson .ports }}
  {{- if .isPod }}
  selector: {{ merge (dict "statefulset.kubernetes.io/pod-name" .name) $labels | toJson }}
  # A pod that is not ready may still lead partitions.
  publishNotReadyAddresses: true
  {{- else }}
  selector: {{ toJson $labels }}
  {{- end }}
{{- end }}
{{- end }}
