# Three nodes in Kubernetes 1.28 or later: see deploy/README.md. Clients in the namespace use corelane:9092.
apiVersion: v1
kind: Service
metadata: {name: corelane-nodes}
spec:
  clusterIP: None
  # No node is ready before it has found the others by these names.
  publishNotReadyAddresses: true
  selector: {app: corelane}
  ports: [{name: kafka, port: 9092}]
---
apiVersion: v1
kind: Service
metadata: {name: corelane}
spec:
  selector: {app: corelane}
  ports: [{name: kafka, port: 9092}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: corelane}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: corelane}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: corelane}
spec:
  serviceName: corelane-nodes
  replicas: 3
  # By default the second is started when the first is ready, and that waits for all.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: corelane}}
  template:
    metadata: {labels: {app: corelane}}
    spec:
      # Else the services would set variables that begin with CORELANE_, and these are settings.
      enableServiceLinks: false
      # For so long a node waits until the one before it is in sync again.
      terminationGracePeriodSeconds: 900
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: corelane}}}
      securityContext:
        runAsUser: 9092
        fsGroup: 9092
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: Localhost, localhostProfile: corelane-seccomp.json}
      containers:
        - name: corelane
          image: corelane
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: CORELANE_NODE_ID, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
            - {name: CORELANE_CLUSTER, value: "corelane-0.corelane-nodes,corelane-1.corelane-nodes,corelane-2.corelane-nodes"}
            - {name: CORELANE_ADVERTISED_LISTENERS, value: "PLAINTEXT://$(POD).corelane-nodes.$(NAMESPACE).svc:9092"}
            - {name: CORELANE_CLUSTER_SECRET_FILE, value: /etc/corelane/secret}
            # Once the cluster is there: - {name: CORELANE_CLUSTER_ID, value: what `corelane cluster status` shows}
            - {name: CORELANE_MIN_INSYNC_REPLICAS, value: "2"}
            - {name: CORELANE_CORES, value: "2"}
            - {name: CORELANE_CORES_PIN, value: "false"}
          resources: {requests: {cpu: "2", memory: 4Gi}}
          ports: [{name: kafka, containerPort: 9092}, {name: admin, containerPort: 9644}]
          volumeMounts:
            - {name: data, mountPath: /var/lib/corelane/data}
            - {name: secret, mountPath: /etc/corelane, readOnly: true}
          # A node that waits for the others does not answer yet.
          startupProbe: {httpGet: {path: /health/live, port: admin}, periodSeconds: 2, failureThreshold: 43200}
          livenessProbe: {httpGet: {path: /health/live, port: admin}, timeoutSeconds: 5}
          readinessProbe: {httpGet: {path: /health/ready, port: admin}, periodSeconds: 2, timeoutSeconds: 5}
          lifecycle:
            # Ready is not in sync. 1 is "not now"; with any other code this node serves nobody. Without a controller it waits too: it may still lead.
            preStop:
              exec:
                command: [sh, -c, 'while corelane cluster may-stop "$CORELANE_NODE_ID"; [ $? = 1 ]; do sleep 2; done']
      volumes: [{name: secret, secret: {secretName: corelane}}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}
