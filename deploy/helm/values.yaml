# Image name and tag. Required, because no official image is published. See docs/operate/kubernetes.md.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Number of nodes: 1, or at least 3. Decommission a node with `corelane cluster remove N` before scaling down.
nodes: 3
# Number of shards per node. Request the same number of CPUs below.
cores: 2
# The memory limit defaults to the request. The broker derives its memory budgets from that limit, and the
# page cache, which serves lagging consumers, uses what the broker leaves free.
resources:
  requests: {cpu: "2", memory: 4Gi}
storage:
  size: 100Gi
  # Storage class, or empty for the default class. Prefer block storage with ext4 or XFS.
  className: ""

# Broker settings (see docs/reference/configuration.md), which override the chart's defaults.
# $(POD) expands to the pod name, and $(ZONE) to its topology.kubernetes.io/zone label, if it has one.
# Add cluster.id here once the cluster has formed.
settings: {}
# Sources of CORELANE_* environment variables, for example [{secretRef: {name: ...}}]. Use them for settings
# that contain passwords, and for the credentials of the `corelane` CLI inside the pod.
envFrom: []
# Names of Secrets to mount at /etc/corelane/NAME/, for example TLS certificates.
mountSecrets: []
# Name of a Secret whose "secret" key holds the shared secret that authenticates nodes to each other.
# If empty, the chart generates RELEASE-cluster, and keeps it across upgrades and uninstalls. `helm template` and
# Argo CD cannot keep a generated Secret, so they require this value.
clusterSecret: ""
# Name of a second such Secret, which the nodes also accept. Set it only while you rotate the secret.
alternateClusterSecret: ""
# Name of an existing ServiceAccount for the brokers, for example one that has access to a bucket.
serviceAccountName: ""
# The group through which the pods access their volumes and Secrets. Set it to "" on OpenShift, which assigns one.
fsGroup: 9092

# Who may connect. See docs/operate/kubernetes-access.md.
#   secured    every client logs in, and has only its grants; Kafka clients use SCRAM
#   migrating  the step between the other two: port 9092 is open, and port 9292 requires a password
#   open       Kafka and HTTP clients need no login and have full control, as do RocketMQ clients without rocketmq.secret
# Empty means secured, but is an error if that might lock out existing clients, or if Helm cannot check that.
access: ""

admin:
  # The first administrator, which is created only if the cluster has no users.
  user: admin
  # Name of a Secret whose "password" key holds its password. If empty, the chart generates RELEASE-admin, on the same
  # terms as for clusterSecret. The Secret must stay current, because terminating pods log in with it.
  secret: ""
  # With access=open, the chart creates the administrator only for AMQP, MQTT and STOMP, whose clients always need a
  # user. Set this to false if you create their users in another way.
  required: true

tls:
  # Name of a Secret with the keys tls.crt, tls.key and ca.crt, as cert-manager creates it. If set, every protocol and
  # the traffic between nodes use TLS, and access must be secured. The certificate must cover
  # *.RELEASE-nodes.NAMESPACE.svc and the names that clients use. To add or remove it later, reinstall the release.
  secret: ""

nodeTls:
  # Name of a Secret like tls.secret. If set, the nodes have their own TLS listener on port 9192, whatever clients use.
  secret: ""
  # In a running cluster, go through all three modes, with one `helm upgrade` each:
  #   accept   nodes accept each other on both ports, and connect to the client port
  #   prefer   nodes accept each other on both ports, and connect to port 9192
  #   require  nodes use only port 9192
  mode: require

# Further protocols for the pods and the client service. Without tls.secret, the passwords of AMQP, MQTT, STOMP and HTTP
# clients cross the network unencrypted. Set a port only to match listeners in `settings`.
amqp:
  # AMQP 0-9-1 and 1.0 on port 5672 and RabbitMQ's management API on 15672, or on 5671 and 15671 with TLS.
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
rocketmq:
  # RocketMQ's name server and broker on port 9876, or on 9877 with TLS.
  enabled: false
  port: null
  # Name of a Secret whose "credentials" key has one line ACCESS_KEY=SECRET_KEY for each user. If set, clients must
  # sign their requests. It is required unless access is open.
  secret: ""
  # The host to which routes send all clients. The default is the service RELEASE.
  advertisedHost: ""

http:
  # If true, a Deployment runs `corelane http` behind the service RELEASE-http, on port 8082.
  enabled: false
  replicas: 2
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  # Further options, for example [--allow-origin=https://shop.example].
  args: []

# Access from outside Kubernetes. The service RELEASE always stays internal.
service:
  # LoadBalancer or NodePort adds the service RELEASE-external.
  type: ClusterIP
  # The protocols of that service, as far as they are enabled. You can add "management". Without tls.secret,
  # passwords cross the network unencrypted. "rocketmq" requires rocketmq.secret, the type LoadBalancer, and a
  # rocketmq.advertisedHost that resolves to this service.
  protocols: [amqp, mqtt, stomp]
  # If set, Kafka is exposed too, on port 9094. This requires tls.secret and the type LoadBalancer. Each pod gets a
  # service POD-external and advertises the name POD.DOMAIN, which must resolve to that service.
  kafkaDomain: ""
  # Annotations of the external services. $(NAME) expands to RELEASE or POD, for example in a name for ExternalDNS.
  annotations: {}
  loadBalancerSourceRanges: []
  # Local preserves the addresses of clients, which connection limits and ACLs use.
  externalTrafficPolicy: Local

serviceMonitor:
  # If true, a ServiceMonitor tells the Prometheus Operator to scrape every broker.
  enabled: false
  # The labels by which your Prometheus selects ServiceMonitors.
  labels: {}
  interval: 15s
  # For an admin.listener that uses HTTPS.
  tlsConfig: {}

ioUring:
  # If false, the pods use the runtime's default seccomp profile, and the broker uses epoll if that blocks io_uring.
  # If true, they use Corelane's profile, and the broker requires io_uring.
  enabled: false
  # If true, an init container that runs as root installs that profile through a hostPath volume, which only the
  # "privileged" Pod Security Standard allows. If false, install deploy/container/seccomp.json on every machine
  # yourself, as corelane/seccomp.json in the directory below.
  installProfile: true
  # The kubelet's seccomp profile directory.
  profileDirectory: /var/lib/kubelet/seccomp

# Schedules each pod on a different Kubernetes node. Disable this only for testing.
spread: true
# Spreads the pods evenly over zones: preferred, required or none. With "required", a pod stays pending otherwise.
zoneSpread: preferred
# Maximum time that a terminating pod waits until `corelane cluster may-stop` reports that it is safe to stop.
terminationGracePeriodSeconds: 900
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
