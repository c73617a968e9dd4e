# The first process of the node's namespaces. It runs in the node's directory, and everything ends with it.
# Arguments: the node's address, the pods' network, the Services' network.
address=$1 pods=$2 services=$3

hostname node
ip link set lo up
ip address add "$address/32" dev lo
# A packet needs a route before kube-proxy's rules can redirect it. There is no other route, and so no way out.
ip link add services type veth peer name nowhere
ip link set services up
ip link set nowhere up
ip route add "$services" dev services src "$address"
echo 1 >/proc/sys/net/ipv4/ip_forward

# What the programs write outside their own directories must not reach the host.
mkdir -p containerd log/pods log/kept
for directory in /run /var/lib containerd; do
  mount -t tmpfs -o mode=755 tmpfs $directory
done
mount --bind log /var/log
# The kubelet would change these for the whole machine, unless it reads the values that it wants.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp -p /run)
  echo "${setting#*=}" >"$file"
  mount --bind "$file" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=node -addext "subjectAltName=IP:$address" \
  -keyout api.key -out api.crt 2>/dev/null
token=$(openssl rand -hex 16)
cat >tokens.csv <<END
$token,admin,admin,system:masters
END
cat >kubeconfig <<END
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: "https://$address:6443", certificate-authority: $PWD/api.crt}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
current-context: test
END
mkdir cni
cat >cni/pods.conflist <<END
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp",
  "ipam": {"type": "host-local", "subnet": "$pods", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat >containerd.toml <<END
version = 2
root = "$PWD/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "$(dirname "$(command -v ptp)")", conf_dir = "$PWD/cni" }
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$address]
clusterDomain: cluster.local
resolvConf: ""
volumePluginDir: /run/volume-plugins
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
failCgroupV1: false
oomScoreAdj: 0
localStorageCapacityIsolation: false
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
makeIPTablesUtilChains: false
END
# The zeros leave the kernel's connection tracking as it is.
cat >kube-proxy.yaml <<END
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {kubeconfig: $PWD/kubeconfig}
mode: nftables
clusterCIDR: $pods
oomScoreAdj: 0
conntrack: {maxPerCore: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}
END

start() { "$@" >"$1.log" 2>&1 & }
start containerd --config containerd.toml
start etcd --data-dir /run/etcd --unsafe-no-fsync
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$address" \
  --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv \
  --service-account-issuer test --service-account-key-file api.crt --service-account-signing-key-file api.key \
  --service-cluster-ip-range "$services" --kubelet-preferred-address-types InternalIP
until kubectl get --raw /readyz >/dev/null 2>&1; do sleep 1; done
# On a loaded machine, leases would run out.
start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
  --service-account-private-key-file api.key --root-ca-file api.crt --node-monitor-grace-period 1h \
  --flex-volume-plugin-dir /run/volume-plugins
start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
start kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip "$address"
start kube-proxy --config kube-proxy.yaml
bash -e pause.sh
bash -e dns.sh "$address" &
# The kubelet removes a pod's log with the pod, and a failure may need it.
while sleep 1; do cp -aln log/pods/. log/kept 2>/dev/null || true; done &
wait -n
echo "a program of the node has ended"
