# Required, with its tag: none is published. See deploy/README.md.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# 1, or 3 and more. Before lowering it: `corelane cluster remove N`.
nodes: 3
# Shards of each node. Ask for as many CPUs.
cores: 2
resources:
  requests: {cpu: "2", memory: 4Gi}
storage:
  size: 100Gi
  # Empty: the default class. Its file system must have O_DIRECT.
  className: ""

# Any of docs/configuration.md, stronger than the chart's own; $(POD) is the name of the pod. Once the cluster is there,
# add cluster.id.
settings: {}
# For passwords, and for the login of `corelane` within a pod: [{secretRef: {name: ...}}] with variables CORELANE_...
envFrom: []
# Names of Secrets, such as certificates; each appears in /etc/corelane/NAME/.
mountSecrets: []
# A Secret with the key "secret", by which nodes know each other. Empty: one is made, and kept by `helm upgrade`.
# Name one if you use `helm template` or Argo CD, which would make another each time.
clusterSecret: ""

seccomp:
  # An init container puts the profile on the machine, as root and by a hostPath. With false you do: seccomp.json as
  # corelane/seccomp.json in this folder. Then the pods meet the standard "restricted".
  install: true
  folder: /var/lib/kubelet/seccomp

# No two nodes on one machine. false is for trying out.
spread: true
# For so long a pod that is to stop waits until the others can do without it.
terminationGracePeriodSeconds: 900
podAnnotations: {}
nodeSelector: {}
tolerations: []
