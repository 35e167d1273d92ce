{{- if .Values.http.enabled }}
{{- $name := print .Release.Name "-http" }}
{{- $namespace := .Release.Namespace }}
{{- /* These labels must not match the selectors of the brokers. */}}
{{- $labels := dict "app.kubernetes.io/name" "corelane-http" "app.kubernetes.io/instance" .Release.Name | toJson }}
{{- $scheme := empty .Values.tls.secret | ternary "HTTP" "HTTPS" }}
{{- /* A proxy serves either anonymous clients or those with a password, as its Kafka port does. */}}
{{- $loginPort := include "corelane.loginPort" . }}
{{- $proxies := list }}
{{- if or (not $loginPort) (eq (include "corelane.access" .) "migrating") }}
  {{- $proxies = append $proxies (dict "name" "http" "port" 8082 "kafkaPort" "9092") }}
{{- end }}
{{- if $loginPort }}
  {{- $proxies = append $proxies (dict "name" "http-login" "port" 8282 "kafkaPort" $loginPort) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  replicas: {{ int .Values.http.replicas }}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext: {{ include "corelane.podSecurityContext" . }}
      containers:
        {{- range $proxy := $proxies }}
        {{- $servers := list }}
        {{- range until (int (min $.Values.nodes 3)) }}
          {{- $servers = append $servers (printf "%s-%d.%s-nodes.%s.svc:%s" $.Release.Name . $.Release.Name $namespace $proxy.kafkaPort) }}
        {{- end }}
        - name: {{ .name }}
          image: {{ quote $.Values.image }}
          imagePullPolicy: {{ $.Values.imagePullPolicy }}
          args:
            - http
            - --listen=0.0.0.0:{{ .port }}
            - --server={{ join "," $servers }}
            {{- if $.Values.tls.secret }}
            - --tls-ca=/etc/corelane-tls/ca.crt
            - --https-cert=/etc/corelane-tls/tls.crt
            - --https-key=/etc/corelane-tls/tls.key
            {{- else }}
            - --allow-plaintext
            {{- end }}
            - --allow-host={{ $name }}
            {{- range list "" ".svc" ".svc.cluster.local" }}
            - --allow-host={{ $name }}.{{ $namespace }}{{ . }}
            {{- end }}
            {{- range $.Values.http.args }}
            - {{ quote . }}
            {{- end }}
          resources: {{ toJson $.Values.http.resources }}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports: [{name: {{ .name }}, containerPort: {{ .port }}}]
          livenessProbe: {httpGet: {path: /health/live, port: {{ .name }}, scheme: {{ $scheme }}}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /health/ready, port: {{ .name }}, scheme: {{ $scheme }}}, periodSeconds: 2, timeoutSeconds: 5}
          {{- if $.Values.tls.secret }}
          volumeMounts: [{name: tls, mountPath: /etc/corelane-tls, readOnly: true}]
          {{- end }}
        {{- end }}
      {{- with .Values.tls.secret }}
      volumes:
        - name: tls
          secret: {secretName: {{ . }}, defaultMode: 0440}
      {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  selector: {{ $labels }}
  ports:
    - {name: {{ lower $scheme }}, port: 8082, targetPort: {{ (first $proxies).name }}}
    {{- if $loginPort }}
    - {name: http-login, port: 8282, targetPort: http-login}
    {{- end }}
{{- end }}
