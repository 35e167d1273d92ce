# Starts a single-node Kubernetes cluster in the sandbox, with the "corelane" image and eight volumes.
# dnsmasq resolves headless services. There is no kube-proxy, so ClusterIP services are unreachable.
# shellcheck shell=bash
need etcd kube-apiserver kubectl jq openssl
export KUBECONFIG=$PWD/kubeconfig
NODE_IP=10.19.0.1

start_kubernetes() {
    need kube-controller-manager kube-scheduler kubelet containerd dnsmasq
    start_api_server
    daemon kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
    daemon kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
    start_runtime
    start_kubelet
    touch /run/names
    daemon dnsmasq --no-daemon --no-resolv --no-hosts --local=/#/ --addn-hosts=/run/names
    daemon sync_dns_records $!
    retry kubectl wait --for condition=Ready node/machine
    retry kubectl get serviceaccount default
    local number
    for number in {1..8}; do
        # Mimic a new ext4 file system, which contains lost+found.
        mkdir -p "volumes/$number/lost+found"
        kubectl create -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: volume-$number}
spec:
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  local: {path: $PWD/volumes/$number}
  nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]}}
END
    done
}

# Also creates the bridge for the pods.
start_api_server() {
    hostname machine
    ip link add cni0 type bridge
    ip address add $NODE_IP/24 dev cni0
    ip link set cni0 up
    ip route add default dev cni0
    openssl genrsa -out accounts.key 2048
    echo test,test,test,system:masters >tokens
    kubectl config set-cluster test --server https://127.0.0.1:6443 --insecure-skip-tls-verify
    kubectl config set-credentials test --token test
    kubectl config set-context test --cluster test --user test
    kubectl config use-context test
    daemon etcd --data-dir /run/etcd
    daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir certificates --token-auth-file tokens \
        --service-account-{key,signing-key}-file=accounts.key --service-account-issuer test --advertise-address $NODE_IP \
        --service-cluster-ip-range 10.20.0.0/24 --kubelet-preferred-address-types InternalIP \
        --feature-gates PodTopologyLabelsAdmission=true
    retry kubectl get --raw /readyz
}

start_runtime() {
    build_image --iptables=false
    docker commit --change 'ENTRYPOINT ["sleep"]' --change 'CMD ["infinity"]' "$(docker create debian:bookworm-slim true)" pause
    mkdir network
    cat >network/pods.conf <<END
{"cniVersion": "0.4.0", "name": "pods", "type": "bridge", "ipam": {"type": "host-local", "subnet": "${NODE_IP%.*}.0/24"}}
END
    cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:latest"
restrict_oom_score_adj = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$PWD/network"}
END
    daemon containerd --config containerd.toml
    retry ctr version
    docker save corelane pause | ctr --namespace k8s.io images import -
}

start_kubelet() {
    local sysctl
    # The kubelet would change these sysctls for the whole host. Mount files with the expected values over them.
    for sysctl in vm/{overcommit_memory=1,panic_on_oom=0} kernel/{panic=10,panic_on_oops=1,keys/root_max{keys=1000000,bytes=25000000}}; do
        echo "${sysctl#*=}" >"/run/${sysctl##*/}"
        mount --bind "/run/${sysctl##*/}" "/proc/sys/${sysctl%=*}"
    done
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$NODE_IP]
clusterDomain: cluster.local
resolvConf: ""
protectKernelDefaults: true
failSwapOn: false
failCgroupV1: false
oomScoreAdj: 0
cgroupsPerQOS: false
enforceNodeAllocatable: []
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
volumePluginDir: /run/volume-plugins
END
    daemon kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip $NODE_IP \
        --node-labels topology.kubernetes.io/zone=zone-a
}

# Keeps the hosts file of dnsmasq in sync with the service endpoints. Usage: sync_dns_records DNSMASQ_PID
sync_dns_records() {
    while sleep 2; do
        kubectl get --raw /apis/discovery.k8s.io/v1/endpointslices | jq -r '.items[]
            | "\(.metadata.labels["kubernetes.io/service-name"]).\(.metadata.namespace).svc.cluster.local" as $service
            | .endpoints[]? | select(.conditions.ready and .hostname) | "\(.addresses[0]) \(.hostname).\($service) \($service)"' \
            >/run/names && kill -HUP "$1"
    done
}
