{{- $name := .Release.Name }}
{{- $nodes := int .Values.nodes }}
{{- if eq $nodes 2 }}{{ fail "nodes: two have no failover; take 1, or 3 and more" }}{{ end }}
{{- $image := required "image: name the one that you have built, see deploy/README.md" .Values.image }}
{{- $domain := printf "%s-nodes.%s.svc" $name .Release.Namespace }}
{{- $settings := dict "cores" .Values.cores "cores.pin" false "advertised.listeners" (printf "PLAINTEXT://$(POD).%s:9092" $domain) }}
{{- if gt $nodes 1 }}
  {{- $hosts := list }}
  {{- range until $nodes }}{{ $hosts = append $hosts (printf "%s-%d.%s" $name . $domain) }}{{ end }}
  {{- $_ := set $settings "cluster" (join "," $hosts) }}
  {{- $_ := set $settings "cluster.secret.file" "/etc/corelane-cluster/secret" }}
  {{- $_ := set $settings "min.insync.replicas" 2 }}
{{- end }}
{{- range $key, $value := .Values.settings }}
  {{- if kindIs "map" $value }}{{ fail (printf "settings.%s: with --set the dots of a setting are written as \\." $key) }}{{ end }}
  {{- $_ := set $settings $key (kindIs "slice" $value | ternary (join "," $value) $value) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ include "corelane.labels" . }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $nodes }}
  # By default the second is started when the first is ready, and that waits for all.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "corelane.labels" . }}
  template:
    metadata:
      labels: {{ include "corelane.labels" . }}
      annotations: {{ merge (dict "kubectl.kubernetes.io/default-container" "corelane") .Values.podAnnotations | toJson }}
    spec:
      # Else the services would set variables that begin with CORELANE_, and these are settings.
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
          # By a rename: another pod of this machine may be starting.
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
            {{- /* Printed plainly, 604800000 would be 6.048e+08. */}}
            - {{ printf "--set=%s=%s" $key (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: CORELANE_NODE_ID, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
          envFrom: {{ toJson .Values.envFrom }}
          resources: {{ toJson .Values.resources }}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: Localhost, localhostProfile: corelane/seccomp.json}
          ports: [{name: kafka, containerPort: 9092}, {name: admin, containerPort: 9644}]
          volumeMounts:
            - {name: data, mountPath: /var/lib/corelane/data}
            - {name: tmp, mountPath: /tmp}
            - {name: cluster, mountPath: /etc/corelane-cluster, readOnly: true}
            {{- range $index, $secret := .Values.mountSecrets }}
            - {name: secret-{{ $index }}, mountPath: /etc/corelane/{{ $secret }}, readOnly: true}
            {{- end }}
          startupProbe: {httpGet: {path: /health/live, port: admin}, periodSeconds: 2, failureThreshold: 43200}
          livenessProbe: {httpGet: {path: /health/live, port: admin}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /health/ready, port: admin}, periodSeconds: 2, timeoutSeconds: 5}
          {{- if gt $nodes 1 }}
          lifecycle:
            # Ready is not in sync. 1 is "not now"; with any other code this node serves nobody. Without a controller it waits too:
            # it may still lead. When the name of the service is gone, all are being uninstalled.
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    nameless=0
                    while corelane cluster may-stop "$CORELANE_NODE_ID"; [ $? = 1 ] && [ $nameless -lt 5 ]; do
                      if getent hosts {{ $domain }}; then nameless=0; else nameless=`expr $nameless + 1`; fi
                      sleep 2
                    done
          {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        - name: cluster
          secret: {secretName: {{ .Values.clusterSecret | default (print $name "-cluster") }}, defaultMode: 0440}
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
