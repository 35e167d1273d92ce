{{- if .Values.http.enabled }}
{{- $name := print .Release.Name "-http" }}
{{- $namespace := .Release.Namespace }}
{{- /* These labels must not match the selectors of the brokers. */}}
{{- $labels := dict "app.kubernetes.io/name" "corelane-http" "app.kubernetes.io/instance" .Release.Name | toJson }}
{{- $scheme := empty .Values.tls.secret | ternary "HTTP" "HTTPS" }}
{{- $servers := list }}
{{- range until (int (min .Values.nodes 3)) }}
  {{- $servers = append $servers (printf "%s-%d.%s-nodes.%s.svc:9092" $.Release.Name . $.Release.Name $namespace) }}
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
      securityContext: {fsGroup: 9092, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: http
          image: {{ quote .Values.image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          args:
            - http
            - --listen=0.0.0.0:8082
            - --server={{ join "," $servers }}
            {{- if .Values.tls.secret }}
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
            {{- range .Values.http.args }}
            - {{ quote . }}
            {{- end }}
          resources: {{ toJson .Values.http.resources }}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          ports: [{name: http, containerPort: 8082}]
          livenessProbe: {httpGet: {path: /health/live, port: http, scheme: {{ $scheme }}}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /health/ready, port: http, scheme: {{ $scheme }}}, periodSeconds: 2, timeoutSeconds: 5}
      {{- with .Values.tls.secret }}
          volumeMounts: [{name: tls, mountPath: /etc/corelane-tls, readOnly: true}]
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
  ports: [{name: {{ lower $scheme }}, port: 8082}]
{{- end }}
