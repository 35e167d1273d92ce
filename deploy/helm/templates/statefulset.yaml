{{- include "corelane.checkAccess" . }}
{{- $name := .Release.Name }}
{{- $access := include "corelane.access" . }}
{{- $loginPort := include "corelane.loginPort" . }}
{{- $nodes := int .Values.nodes }}
{{- if eq $nodes 2 }}{{ fail "nodes: a two-node cluster cannot fail over; use 1 node, or at least 3" }}{{ end }}
{{- $image := required "image is required: build one as described in docs/operate/kubernetes.md" .Values.image }}
{{- $domain := printf "%s-nodes.%s.svc" $name .Release.Namespace }}
{{- $settings := dict "cores" .Values.cores "cores.pin" false }}
{{- $settings = merge $settings (include "corelane.listenerSettings" . | fromYaml) }}
{{- if .Values.ioUring.enabled }}{{ $_ := set $settings "io.backend" "io_uring" }}{{ end }}
{{- $installsProfile := and .Values.ioUring.enabled .Values.ioUring.installProfile }}
{{- if gt $nodes 1 }}
  {{- $hosts := list }}
  {{- range until $nodes }}{{ $hosts = append $hosts (printf "%s-%d.%s" $name . $domain) }}{{ end }}
  {{- $_ := set $settings "cluster" (join "," $hosts) }}
  {{- $_ := set $settings "cluster.secret.file" "/etc/corelane-cluster/secret" }}
  {{- if .Values.alternateClusterSecret }}
    {{- $_ := set $settings "cluster.secret.alternate.file" "/etc/corelane-alternate/secret" }}
  {{- end }}
  {{- $_ := set $settings "min.insync.replicas" 2 }}
{{- else if or .Values.alternateClusterSecret .Values.nodeTls.secret }}
  {{- fail "alternateClusterSecret and nodeTls.secret require at least 3 nodes" }}
{{- end }}
{{- $protocols := list }}
{{- range list "amqp" "mqtt" "stomp" }}
  {{- if (index $.Values .).enabled }}{{ $protocols = append $protocols . }}{{ end }}
{{- end }}
{{- $adminSecret := include "corelane.adminSecret" . }}
{{- $rocketmqSecret := "" }}
{{- if (.Values.rocketmq).enabled }}
  {{- $protocols = append $protocols "rocketmq" }}
  {{- $rocketmqSecret = .Values.rocketmq.secret }}
  {{- if $rocketmqSecret }}
    {{- $_ := set $settings "rocketmq.credentials.file" "/etc/corelane-rocketmq/credentials" }}
  {{- else if ne $access "open" }}
    {{- fail "RocketMQ clients must sign their requests unless access=open: give them keys, and name a Secret with those in rocketmq.secret" }}
  {{- end }}
{{- end }}
{{- if $protocols }}{{ $_ := set $settings "enable" (join "," $protocols) }}{{ end }}
{{- if .Values.tls.secret }}
  {{- $_ := set $settings "ssl.keystore.location" "/etc/corelane-tls/tls.crt" }}
  {{- $_ := set $settings "ssl.key.location" "/etc/corelane-tls/tls.key" }}
  {{- $_ := set $settings "ssl.truststore.location" "/etc/corelane-tls/ca.crt" }}
{{- end }}
{{- if ne $access "open" }}
  {{- $_ := set $settings "authorizer.class.name" "StandardAuthorizer" }}
  {{- $_ := set $settings "super.users" (print "User:" .Values.admin.user) }}
{{- end }}
{{- if and (eq $access "migrating") (not (hasKey .Values.settings "authorizer.class.name")) }}
  {{- $_ := set $settings "allow.everyone.if.no.acl.found" true }}
{{- end }}
{{- if $adminSecret }}
  {{- $_ := set $settings "bootstrap.user.name" .Values.admin.user }}
  {{- $_ := set $settings "bootstrap.user.password.file" "/etc/corelane-admin/password" }}
{{- end }}
{{- range $key, $value := .Values.settings }}
  {{- if kindIs "map" $value }}{{ fail (printf "settings.%s: when using --set, escape each dot in a setting name as \\." $key) }}{{ end }}
  {{- $_ := set $settings $key (kindIs "slice" $value | ternary (join "," $value) $value) }}
{{- end }}
{{- $scheme := include "corelane.adminScheme" . | upper }}
{{- $resources := .Values.resources | default dict | deepCopy }}
{{- with ($resources.requests).memory }}{{ $resources = merge $resources (dict "limits" (dict "memory" .)) }}{{ end }}
{{- /* Each of these Secrets that is set is mounted at /etc/corelane-KEY. */}}
{{- $secrets := dict "admin" $adminSecret "tls" .Values.tls.secret "node-tls" .Values.nodeTls.secret }}
{{- $_ := set $secrets "cluster" (.Values.clusterSecret | default (print $name "-cluster")) }}
{{- $_ := set $secrets "alternate" .Values.alternateClusterSecret }}
{{- $_ := set $secrets "rocketmq" $rocketmqSecret }}
{{- range $key, $secret := $secrets }}{{ if not $secret }}{{ $_ := unset $secrets $key }}{{ end }}{{ end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ include "corelane.labels" . }}
  annotations: {corelane/access: {{ $access }}}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $nodes }}
  # OrderedReady would deadlock: the first pod is not ready until the other pods have started.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "corelane.labels" . }}
  template:
    metadata:
      labels: {{ merge (include "corelane.labels" . | fromYaml) .Values.podLabels | toJson }}
      annotations: {{ merge (dict "kubectl.kubernetes.io/default-container" "corelane") .Values.podAnnotations | toJson }}
    spec:
      # Service links would inject CORELANE_* variables, which the broker would read as settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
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
      {{- if ne .Values.zoneSpread "none" }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.zoneSpread "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{ include "corelane.labels" . }}
      {{- end }}
      securityContext: {{ include "corelane.podSecurityContext" . }}
      {{- if $installsProfile }}
      initContainers:
        - name: seccomp
          image: {{ quote $image }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          # Replace the file atomically, because another pod on the same host may be reading it.
          command: [sh, -ec, 'new=`mktemp -p /host`; cp /usr/share/corelane/seccomp.json "$new"; mv "$new" /host/seccomp.json']
          resources: {{ toJson $resources }}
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
            - {name: ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            - {name: CORELANE_NODE_ID, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
            - {name: STATE_DIRECTORY, value: /var/lib/corelane-state}
            {{- if ne $access "secured" }}
            - {name: CORELANE_UNRESTRICTED_ACCESS, value: all}
            {{- end }}
            {{- if ne $access "open" }}
            # These are for the `corelane` command inside the pod, which the preStop hook uses.
            - {name: CORELANE_BOOTSTRAP, value: "$(POD).{{ $domain }}:{{ $loginPort | default 9092 }}"}
            {{- if .Values.tls.secret }}
            - {name: CORELANE_TLS_CA, value: /etc/corelane-tls/ca.crt}
            {{- end }}
            - {name: CORELANE_SASL_USER, value: {{ quote .Values.admin.user }}}
            - {name: CORELANE_SASL_PASSWORD_FILE, value: /etc/corelane-admin/password}
            {{- end }}
          envFrom: {{ toJson .Values.envFrom }}
          resources: {{ toJson $resources }}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            {{- if .Values.ioUring.enabled }}
            seccompProfile: {type: Localhost, localhostProfile: corelane/seccomp.json}
            {{- end }}
          ports:
            - {name: admin, containerPort: 9644}
            {{- range $protocol, $port := include "corelane.ports" . | fromYaml }}
            - {name: {{ $protocol }}, containerPort: {{ int $port }}}
            {{- end }}
            {{- if .Values.service.kafkaDomain }}
            - {name: kafka-external, containerPort: 9094}
            {{- end }}
            {{- if .Values.nodeTls.secret }}
            - {name: nodes, containerPort: 9192}
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/corelane/data}
            - {name: state, mountPath: /var/lib/corelane-state}
            - {name: tmp, mountPath: /tmp}
            {{- range $key, $secret := $secrets }}
            - {name: {{ $key }}, mountPath: /etc/corelane-{{ $key }}, readOnly: true}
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
                    while corelane cluster may-stop "$CORELANE_NODE_ID" --ignore-permanent
                    {{- /* Pods with access=open have no login port. */}}
                    {{- if eq $access "migrating" }} ||
                      env -u CORELANE_SASL_USER -u CORELANE_SASL_PASSWORD_FILE corelane cluster may-stop "$CORELANE_NODE_ID" --ignore-permanent -s localhost:9092
                    {{- end }}; [ $? = 1 ] && [ $dns_failures -lt 5 ]; do
                      if getent hosts {{ $domain }}; then dns_failures=0; else dns_failures=`expr $dns_failures + 1`; fi
                      sleep 2
                    done
          {{- end }}
      volumes:
        # This outlasts a reboot, after which the disk of a local volume may be missing, but not the pod.
        - {name: state, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        {{- range $key, $secret := $secrets }}
        - name: {{ $key }}
          secret: {secretName: {{ quote $secret }}, defaultMode: 0440}
        {{- end }}
        {{- range $index, $secret := .Values.mountSecrets }}
        - name: secret-{{ $index }}
          secret: {secretName: {{ quote $secret }}, defaultMode: 0440}
        {{- end }}
        {{- if $installsProfile }}
        - name: seccomp
          hostPath: {path: {{ .Values.ioUring.profileDirectory }}/corelane, type: DirectoryOrCreate}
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
