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

amqp:
  # If true, the pods and the client service also serve AMQP 0-9-1 and RabbitMQ's management API. Kafka clients can
  # read and write every queue unless `settings` configures an authorizer.
  enabled: false
  # The ports of the listeners. They are 5671 and 15671 if the first Kafka listener uses TLS.
  port: 5672
  managementPort: 15672
  # The first administrator, and the name of a Secret whose "password" key holds its password. The user is created
  # only if the cluster has no users. Without it, create one with `corelane user create` and list it in super.users.
  adminUser: admin
  adminSecret: ""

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
