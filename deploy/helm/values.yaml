# Image name and tag. Required, because no official image is published. See deploy/README.md.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Number of nodes: 1, or at least 3. Decommission a node with `corelane cluster remove N` before scaling down.
nodes: 3
# Number of shards per node. Request the same number of CPUs below.
cores: 2
resources:
  requests: {cpu: "2", memory: 4Gi}
storage:
  size: 100Gi
  # Storage class, or empty for the default class. The file system must support O_DIRECT.
  className: ""

# Broker settings (see docs/reference/configuration.md), which override the chart's defaults.
# $(POD) expands to the pod name. Add cluster.id here once the cluster has formed.
settings: {}
# Sources of CORELANE_* environment variables, for example [{secretRef: {name: ...}}]. Use them for settings
# that contain passwords, and for the credentials of the `corelane` CLI inside the pod.
envFrom: []
# Names of Secrets to mount at /etc/corelane/NAME/, for example TLS certificates.
mountSecrets: []
# Name of a Secret whose "secret" key holds the shared secret that authenticates nodes to each other.
# If empty, the chart generates one and keeps it across `helm upgrade`. Set this when you use `helm template`
# or Argo CD, which would generate a new secret on every run.
clusterSecret: ""

# The first administrator, and the name of a Secret whose "password" key holds its password. The user is created only
# if the cluster has no users. AMQP, MQTT and STOMP clients always need a user.
admin:
  user: admin
  secret: ""

tls:
  # Name of a Secret with the keys tls.crt, tls.key and ca.crt, as cert-manager creates it. If set, every protocol and
  # the traffic between nodes use TLS, all clients need a password, and ACLs apply. This requires admin.secret, which
  # must stay current, because terminating pods log in with it. Set it at the first install: nodes with and without
  # TLS cannot reach each other. The certificate must cover *.RELEASE-nodes.NAMESPACE.svc and the names that clients use.
  secret: ""

# Further protocols for the pods and the client service. Without tls.secret or an authorizer in `settings`, Kafka and
# HTTP clients can read and write every queue. Set a port only to match listeners that you define in `settings`.
amqp:
  # AMQP 0-9-1 on port 5672 and RabbitMQ's management API on 15672, or on 5671 and 15671 with TLS.
  enabled: false
  port: null
  managementPort: null
mqtt:
  # MQTT, also over WebSocket, on port 1883, or on 8883 with TLS.
  enabled: false
  port: null
stomp:
  # STOMP, also over WebSocket, on port 61613, or on 61614 with TLS.
  enabled: false
  port: null

http:
  # If true, a Deployment runs `corelane http` behind the service RELEASE-http, on port 8082.
  enabled: false
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  # Further options, for example [--allow-origin=https://shop.example].
  args: []

seccomp:
  # If true, an init container that runs as root installs the seccomp profile through a hostPath volume.
  # If false, install deploy/container/seccomp.json yourself as corelane/seccomp.json in the directory below.
  # The pods then meet the "restricted" Pod Security Standard.
  install: true
  # The kubelet's seccomp profile directory.
  folder: /var/lib/kubelet/seccomp

# Schedules each pod on a different Kubernetes node. Disable this only for testing.
spread: true
# Maximum time that a terminating pod waits until `corelane cluster may-stop` reports that it is safe to stop.
terminationGracePeriodSeconds: 900
podAnnotations: {}
nodeSelector: {}
tolerations: []
