{{- $name := .Release.Name }}
{{- $nodes := int .Values.nodes }}
{{- if eq $nodes 2 }}{{ fail "nodes: a two-node cluster cannot fail over; use 1 node, or at least 3" }}{{ end }}
{{- $image := required "image is required: build one as described in deploy/README.md" .Values.image }}
{{- $domain := printf "%s-nodes.%s.svc" $name .Release.Namespace }}
{{- $settings := dict "cores" .Values.cores "cores.pin" false "advertised.listeners" (printf "PLAINTEXT://$(POD).%s:9092" $domain) }}
{{- if gt $nodes 1 }}
  {{- $hosts := list }}
  {{- range until $nodes }}{{ $hosts = append $hosts (printf "%s-%d.%s" $name . $domain) }}{{ end }}
  {{- $_ := set $settings "cluster" (join "," $hosts) }}
  {{- $_ := set $settings "cluster.secret.file" "/etc/corelane-cluster/secret" }}
  {{- $_ := set $settings "min.insync.replicas" 2 }}
{{- end }}
{{- $protocols := list }}
{{- range list "amqp" "mqtt" "stomp" }}
  {{- if (index $.Values .).enabled }}{{ $protocols = append $protocols . }}{{ end }}
{{- end }}
{{- if $protocols }}{{ $_ := set $settings "enable" (join "," $protocols) }}{{ end }}
{{- if .Values.amqp.adminSecret }}{{ fail "amqp.adminSecret and amqp.adminUser are now admin.secret and admin.user" }}{{ end }}
{{- $adminSecret := .Values.admin.secret }}
{{- if .Values.tls.secret }}
  {{- if not $adminSecret }}{{ fail "tls.secret requires admin.secret, because every client must then log in" }}{{ end }}
  {{- $_ := set $settings "listeners" "SASL_SSL://:9092" }}
  {{- $_ := set $settings "advertised.listeners" (printf "SASL_SSL://$(POD).%s:9092" $domain) }}
  {{- $_ := set $settings "ssl.keystore.location" "/etc/corelane-tls/tls.crt" }}
  {{- $_ := set $settings "ssl.key.location" "/etc/corelane-tls/tls.key" }}
  {{- $_ := set $settings "ssl.truststore.location" "/etc/corelane-tls/ca.crt" }}
  {{- $_ := set $settings "authorizer.class.name" "StandardAuthorizer" }}
  {{- $_ := set $settings "super.users" (print "User:" .Values.admin.user) }}
{{- end }}
{{- if $adminSecret }}
  {{- $_ := set $settings "bootstrap.user.name" .Values.admin.user }}
  {{- $_ := set $settings "bootstrap.user.password.file" "/etc/corelane-admin/password" }}
{{- end }}
{{- range $key, $value := .Values.settings }}
  {{- if kindIs "map" $value }}{{ fail (printf "settings.%s: when using --set, escape each dot in a setting name as \\." $key) }}{{ end }}
  {{- $_ := set $settings $key (kindIs "slice" $value | ternary (join "," $value) $value) }}
{{- end }}
{{- $scheme := get $settings "admin.listener" | toString | hasPrefix "https://" | ternary "HTTPS" "HTTP" }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ include "corelane.labels" . }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $nodes }}
  # OrderedReady would deadlock: the first pod is not ready until the other pods have started.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "corelane.labels" . }}
  template:
    metadata:
      labels: {{ include "corelane.labels" . }}
      annotations: {{ merge (dict "kubectl.kubernetes.io/default-container" "corelane") .Values.podAnnotations | toJson }}
    spec:
      # Service links would inject CORELANE_* variables, which the broker would read as settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ int .Values.terminationGracePeriodSeconds }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      {{- if .Values.spread }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ include "corelane.labels" . }}
      {{- end }}
      securityContext: {fsGroup: 9092, fsGroupChangePolicy: OnRootMismatch, seccompProfile: {type: RuntimeDefault}}
      {{- if .Values.seccomp.install }}
      initContainers:
        - name: seccomp
          image: {{ quote $image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          # Replace the file atomically, because another pod on the same host may be reading it.
          command: [sh, -ec, 'new=`mktemp -p /host`; cp /usr/share/corelane/seccomp.json "$new"; mv "$new" /host/seccomp.json']
          resources: {{ toJson .Values.resources }}
          securityContext: {runAsUser: 0, allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: seccomp, mountPath: /host}]
      {{- end }}
      containers:
        - name: corelane
          image: {{ quote $image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          args:
            - serve
            {{- range $key, $value := $settings }}
            {{- /* Without toJson, Helm would render 604800000 as 6.048e+08. */}}
            - {{ printf "--set=%s=%s" $key (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: CORELANE_NODE_ID, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
            {{- if .Values.tls.secret }}
            # These are for the `corelane` command inside the pod, which the preStop hook uses.
            - {name: CORELANE_BOOTSTRAP, value: "$(POD).{{ $domain }}:9092"}
            - {name: CORELANE_TLS_CA, value: /etc/corelane-tls/ca.crt}
            - {name: CORELANE_SASL_USER, value: {{ quote .Values.admin.user }}}
            - {name: CORELANE_SASL_PASSWORD_FILE, value: /etc/corelane-admin/password}
            {{- end }}
          envFrom: {{ toJson .Values.envFrom }}
          resources: {{ toJson .Values.resources }}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: Localhost, localhostProfile: corelane/seccomp.json}
          ports:
            - {name: admin, containerPort: 9644}
            {{- range $protocol, $port := include "corelane.ports" . | fromYaml }}
            - {name: {{ $protocol }}, containerPort: {{ int $port }}}
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/corelane/data}
            - {name: tmp, mountPath: /tmp}
            - {name: cluster, mountPath: /etc/corelane-cluster, readOnly: true}
            {{- if $adminSecret }}
            - {name: admin, mountPath: /etc/corelane-admin, readOnly: true}
            {{- end }}
            {{- if .Values.tls.secret }}
            - {name: tls, mountPath: /etc/corelane-tls, readOnly: true}
            {{- end }}
            {{- range $index, $secret := .Values.mountSecrets }}
            - {name: secret-{{ $index }}, mountPath: /etc/corelane/{{ $secret }}, readOnly: true}
            {{- end }}
          startupProbe: {httpGet: {path: /health/live, port: admin, scheme: {{ $scheme }}}, periodSeconds: 2, failureThreshold: 43200}
          livenessProbe: {httpGet: {path: /health/live, port: admin, scheme: {{ $scheme }}}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /health/ready, port: admin, scheme: {{ $scheme }}}, periodSeconds: 2, timeoutSeconds: 5}
          {{- if gt $nodes 1 }}
          lifecycle:
            # A restarted pod is ready before its replicas are back in the ISR, so readiness alone does not make
            # it safe to stop the next one. The hook waits while `may-stop` exits with 1 (not safe yet). That
            # includes a cluster without a controller, in which this node may still lead partitions. Any other
            # failure means that this node is not serving. The hook also stops waiting once the headless
            # service no longer resolves, which means that the release is being uninstalled.
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    dns_failures=0
                    while corelane cluster may-stop "$CORELANE_NODE_ID"; [ $? = 1 ] && [ $dns_failures -lt 5 ]; do
                      if getent hosts {{ $domain }}; then dns_failures=0; else dns_failures=`expr $dns_failures + 1`; fi
                      sleep 2
                    done
          {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: cluster
          secret: {secretName: {{ .Values.clusterSecret | default (print $name "-cluster") }}, defaultMode: 0440}
        {{- if $adminSecret }}
        - name: admin
          secret: {secretName: {{ $adminSecret }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.tls.secret }}
        - name: tls
          secret: {secretName: {{ . }}, defaultMode: 0440}
        {{- end }}
        {{- range $index, $secret := .Values.mountSecrets }}
        - name: secret-{{ $index }}
          secret: {secretName: {{ $secret }}, defaultMode: 0440}
        {{- end }}
        {{- if .Values.seccomp.install }}
        - name: seccomp
          hostPath: {path: {{ .Values.seccomp.folder }}/corelane, type: DirectoryOrCreate}
        {{- end }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
