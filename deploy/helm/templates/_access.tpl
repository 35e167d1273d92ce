{{- /* Who may connect: open, migrating or secured. */}}
{{- define "corelane.access" -}}
{{ .Values.access | default "secured" }}
{{- end }}

{{- /*
The Kafka port that requires a password both while a release is migrating and once it is secured, so that pods in
either state can reach each other during a rolling restart. It is empty if the release has no such port.
*/}}
{{- define "corelane.loginPort" -}}
{{ if not (or .Values.tls.secret (eq (include "corelane.access" .) "open")) }}9292{{ end }}
{{- end }}

{{- /* Fails if the values would lock clients out without the operator's choice, or stall the rolling restart. */}}
{{- define "corelane.checkAccess" -}}
{{- $name := .Release.Name }}
{{- $namespace := .Release.Namespace }}
{{- $access := include "corelane.access" . }}
{{- $guide := "see docs/operate/kubernetes-access.md" }}
{{- $running := lookup "apps/v1" "StatefulSet" $namespace $name }}
{{- $hadTls := false }}
{{- range dig "spec" "template" "spec" "volumes" list $running }}{{ if eq .name "tls" }}{{ $hadTls = true }}{{ end }}{{ end }}
{{- /* The chart of 0.1.0 wrote no annotation. */}}
{{- $previous := dig "metadata" "annotations" "corelane/access" (ternary "secured" "open" $hadTls) $running }}
{{- $hasPeers := and (gt (int .Values.nodes) 1) $running }}

{{- /* The preStop hook asks the other pods on its own port, so it would stall a restart that changes its protocol. */}}
{{- if and $hasPeers (eq $hadTls (empty .Values.tls.secret)) }}
  {{- fail "to add or remove tls.secret, uninstall the release and install it again, which keeps the data; nodeTls needs no downtime" }}
{{- end }}

{{- if .Values.tls.secret }}
  {{- if ne $access "secured" }}{{ fail (printf "access=%s conflicts with tls.secret, with which every client must log in" $access) }}{{ end }}
{{- else if $running }}
  {{- if and (not .Values.access) (ne $previous "secured") }}
    {{- fail (printf "this release accepts clients without a login: set access=open to keep that, or access=migrating to add logins without downtime; %s" $guide) }}
  {{- else if and (ne $previous $access) (not (has "migrating" (list $previous $access))) (not $hadTls) }}
    {{- fail (printf "access cannot change from %s to %s in one step: set access=migrating first; %s" $previous $access $guide) }}
  {{- else if and (eq $previous "migrating") (eq $access "secured") (ne (dig "status" "currentRevision" "" $running) (dig "status" "updateRevision" "" $running)) }}
    {{- fail (printf "some pods have yet to restart with access=migrating: wait for `kubectl rollout status statefulset/%s`" $name) }}
  {{- end }}
{{- else if not .Values.access }}
  {{- $choice := printf "set access=secured to require a login, or access=open if clients connect without one; %s" $guide }}
  {{- /* A list has no fields at all if Helm is not connected to a cluster. */}}
  {{- if not (lookup "apps/v1" "StatefulSet" $namespace "") }}
    {{- fail (print "without a connection to Kubernetes, the chart cannot tell whether this release already has clients: " $choice) }}
  {{- else if and (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" $name)) (ne (lookup "v1" "Secret" $namespace (print $name "-admin") | dig "metadata" "annotations" "corelane/access" "") "secured") }}
    {{- fail (print "the volumes of an earlier release exist: " $choice) }}
  {{- end }}
{{- end }}
{{- end }}

{{- /* The name of the Secret with the administrator's password. It is empty if the release has no administrator. */}}
{{- define "corelane.adminSecret" -}}
{{- $needsUser := and .Values.admin.required (or .Values.amqp.enabled .Values.mqtt.enabled .Values.stomp.enabled) }}
{{- if .Values.admin.secret }}{{ .Values.admin.secret }}
{{- else if or $needsUser (ne (include "corelane.access" .) "open") }}{{ .Release.Name }}-admin
{{- end }}
{{- end }}
