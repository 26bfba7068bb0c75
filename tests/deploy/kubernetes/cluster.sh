#!/usr/bin/env bash
# A real single-node Kubernetes in private network, mount and PID namespaces, with no route out. Needs root, Debian and micromamba.
#
#   cluster.sh with COMMAND…    starts the cluster, loads the images, runs the command in it, and stops the cluster
#   cluster.sh up               installs what is missing, and starts the cluster
#   cluster.sh images           loads the Docker image DOCKER_IMAGE, or else an image of TEST_BINARY, and one of redis-cli
#   cluster.sh run COMMAND…     runs a command on the node, where kubectl, helm, ctr and Service addresses work
#   cluster.sh down             stops the cluster, and deletes its state except for the logs
#   cluster.sh tools COMMAND…   runs a command with helm and kubectl on its PATH, without a cluster
#
# KUBERNETES_DIR holds the state and the logs, and KUBERNETES_TOOLS the programs from conda-forge.
# Nothing enforces a NetworkPolicy. The script has only been run with cgroup v1.
set -euo pipefail

[ $# -ge 1 ] || { sed -n '2,12s/^# \?//p' "$0" >&2; exit 2; }
verb=$1
shift
script=$(realpath "$0")
repository=$(realpath "$(dirname "$0")/../../..")
dir=$(realpath --canonicalize-missing "${KUBERNETES_DIR:-$repository/target/kubernetes}")
tools=$(realpath --canonicalize-missing "${KUBERNETES_TOOLS:-${XDG_CACHE_HOME:-$HOME/.cache}/shoal/kubernetes-1.34}")
export KUBERNETES_DIR=$dir KUBERNETES_TOOLS=$tools
state=$dir/state
cgroup=kube-$(echo "$dir" | cksum | cut -d' ' -f1)
node=10.200.0.1
export PATH=$tools/bin:$PATH:/usr/sbin KUBECONFIG=$state/kubeconfig KUBECACHEDIR=$state/cache
export CONTAINERD_ADDRESS=/run/containerd/containerd.sock CONTAINERD_NAMESPACE=k8s.io

install_packages() {
    if ! { hash containerd ctr runc iptables conntrack ip gcc openssl pgrep redis-cli 2>/dev/null && [ -x /usr/lib/cni/bridge ]; }; then
        # Docker's own packages bring a containerd and a runc that conflict with Debian's.
        local runtime=()
        hash containerd ctr runc 2>/dev/null || runtime=(containerd runc)
        apt-get update
        apt-get install --yes --no-install-recommends "${runtime[@]}" containernetworking-plugins iptables conntrack iproute2 \
            gcc libc6-dev openssl procps redis-tools
    fi
}

install_tools() {
    [ ! -x "$tools/bin/kubelet" ] || return 0
    hash micromamba 2>/dev/null || { echo "micromamba is needed to install Kubernetes from conda-forge into $tools" >&2; exit 1; }
    micromamba create --yes --quiet --prefix "$tools" --override-channels --channel conda-forge \
        kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 kubernetes-helm=4 etcd coredns
}

tools() {
    install_tools
    "$@"
}

# Prints the PID of the cluster's init process. Its command line guards against a reused PID.
init_pid() {
    local pid
    pid=$(cat "$state/pid" 2>/dev/null) && tr '\0' ' ' 2>/dev/null <"/proc/$pid/cmdline" | grep -qF " inside $dir " && echo "$pid"
}

run() {
    local pid
    pid=$(init_pid) || { echo "no cluster is running in $dir" >&2; exit 1; }
    nsenter --target "$pid" --net --mount --pid --uts --wdns="$PWD" \
        env -u http_proxy -u https_proxy -u HTTP_PROXY -u HTTPS_PROXY "$@"
}

# await WHAT COMMAND…
await() {
    local what=$1 end=$((SECONDS + 120))
    shift
    until "$@" >/dev/null 2>&1; do
        [ $SECONDS -lt $end ] || { echo "timed out waiting for $what; see $dir/log" >&2; return 1; }
        sleep 0.5
    done
}

# load ROOT NAME:TAG CONFIG: imports a directory as a single-layer image, in the format of `docker save`, and deletes it
load() {
    local work
    work=$(mktemp --directory --tmpdir="$state")
    tar --create --file "$work/layer.tar" --directory "$1" .
    printf '{"architecture":"%s","os":"linux","config":%s,"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
        "$(dpkg --print-architecture)" "$3" "$(sha256sum <"$work/layer.tar" | cut -d' ' -f1)" >"$work/config.json"
    printf '[{"Config":"config.json","RepoTags":["%s"],"Layers":["layer.tar"]}]' "$2" >"$work/manifest.json"
    tar --create --directory "$work" manifest.json config.json layer.tar | run ctr images import - >/dev/null
    rm -r "$work" "$1"
}

# Prints a new directory that contains the shared libraries of a program.
root_for() {
    local root
    root=$(mktemp --directory --tmpdir="$state")
    { ldd "$1" 2>/dev/null || true; } | { grep -o '/[^ ]*' || true; } | xargs -r cp --parents --dereference --target-directory "$root"
    chmod -R a+rX "$root"
    echo "$root"
}

# There is no registry, so the node gets each image under the names that the chart and the documentation use.
images() {
    local root version source=shoal:test
    if [ -n "${DOCKER_IMAGE:-}" ]; then
        docker tag "$DOCKER_IMAGE" $source
        docker save $source | run ctr images import - >/dev/null
        docker rmi $source >/dev/null
    else
        # The same layout as deploy/Containerfile.
        local binary=${TEST_BINARY:-$repository/target/debug/shoal}
        root=$(root_for "$binary")
        install --mode 755 --strip "$binary" "$root/shoal"
        load "$root" $source '{"User":"65532:65532","Env":["SHOAL_LISTEN=:8001"],"Entrypoint":["/shoal"],"Cmd":["node"]}'
    fi
    version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$repository/Cargo.toml")
    run ctr images tag --force docker.io/library/$source {docker.io/library,registry.example}/shoal-cache:"$version" >/dev/null

    root=$(root_for "$(command -v redis-cli)")
    install --mode 755 -D "$(command -v redis-cli)" "$root/usr/bin/redis-cli"
    load "$root" redis:8 '{"Env":["PATH=/usr/bin"]}'
}

configure() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj /CN=kubernetes \
        -addext "subjectAltName=IP:$node,IP:10.96.0.1,DNS:kubernetes.default.svc" -keyout key.pem -out certificate.pem
    openssl pkey -in key.pem -pubout -out public.pem
    cat >kubeconfig <<END
apiVersion: v1
kind: Config
clusters: [{name: here, cluster: {server: "https://$node:6443", certificate-authority: "$state/certificate.pem"}}]
users: [{name: admin, user: {token: "$token"}}]
contexts: [{name: here, context: {cluster: here, user: admin}}]
current-context: here
END
    chmod 600 kubeconfig tokens
    cat >containerd.toml <<END
version = 2
root = "$state/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:1"
# Containers get no more protection from the OOM killer than the host's processes.
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$state/cni" }
END
    mkdir cni
    cat >cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}]}
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
containerRuntimeEndpoint: unix://$CONTAINERD_ADDRESS
cgroupDriver: cgroupfs
cgroupRoot: /$cgroup
failCgroupV1: false
failSwapOn: false
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
# No eviction or image garbage collection: the host's usage is not the cluster's, and no image can be pulled again.
evictionHard: {memory.available: "0%", nodefs.available: "0%", imagefs.available: "0%"}
imageGCHighThresholdPercent: 100
localStorageCapacityIsolation: false
volumePluginDir: $state/volume-plugins
clusterDNS: [$node]
clusterDomain: cluster.local
resolvConf: ""
END
    # DNS responses, including NXDOMAIN, are cached for 30 s, as on kind and GKE (kubernetes/kubernetes#92559).
    cat >Corefile <<END
cluster.local {
    bind $node
    kubernetes {
        kubeconfig $state/kubeconfig here
        ttl 30
    }
    cache 30
}
. {
    bind $node
    template ANY ANY {
        rcode NXDOMAIN
    }
}
END
    printf 'nameserver %s\nsearch default.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5\n' $node >resolv.conf
}

# The init process of the namespaces. When it exits, the kernel kills all others and removes their mounts and networks.
inside() {
    cd "$state"
    hostname node
    mount --make-rshared /
    # containerd, the kubelet and the CNI plugins have fixed paths in these directories.
    mount -t tmpfs tmpfs /run
    mkdir lib logs sysctl
    mount --bind lib /var/lib
    mount --bind logs /var/log
    mkdir -p "$(dirname "$(realpath -m /etc/resolv.conf)")"
    [ -e /etc/resolv.conf ] || touch /etc/resolv.conf
    mount --bind resolv.conf /etc/resolv.conf
    # The kubelet would change these sysctls for the whole host. It sees files that already have its values instead.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        echo "${setting#*=}" >"sysctl/${setting//\//.}"
        mount --bind "sysctl/${setting//\//.}" "/proc/sys/${setting%=*}"
    done

    ip link set lo up
    # A bridge without ports: packets to a service need a route before iptables sees them, and all others are dropped here.
    ip link add nowhere up type bridge
    ip address add $node/24 dev nowhere
    ip route add default dev nowhere
    sysctl --quiet net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1

    start() { "$@" >"$dir/log/$1" 2>&1 & }
    start containerd --config containerd.toml
    # On tmpfs, because etcd syncs every write.
    start etcd --data-dir /run/etcd --heartbeat-interval 500 --election-timeout 2500
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $node --service-cluster-ip-range 10.96.0.0/16 \
        --tls-cert-file certificate.pem --tls-private-key-file key.pem --token-auth-file tokens --authorization-mode RBAC \
        --service-account-issuer https://kubernetes.default.svc --service-account-key-file public.pem \
        --service-account-signing-key-file key.pem --kubelet-preferred-address-types InternalIP
    await "the API server" kubectl get --raw /readyz
    start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 --root-ca-file certificate.pem \
        --service-account-private-key-file key.pem --flex-volume-plugin-dir volume-plugins
    start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
    start kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip $node
    # The size of the conntrack table is a setting of the whole host, too.
    start kube-proxy --kubeconfig kubeconfig --cluster-cidr 10.244.0.0/24 --conntrack-max-per-core 0 --oom-score-adj 0
    start coredns -conf Corefile
    wait
}

cgroups() {
    findmnt --noheadings --list --types cgroup,cgroup2 --output TARGET | sed "s|\$|/$cgroup|"
}

up() {
    ! init_pid >/dev/null || { echo "a cluster is already running in $dir" >&2; exit 1; }
    down
    mkdir -p "$state" "$dir/log"
    install_packages
    install_tools
    (cd "$state" && configure)
    trap down EXIT
    for group in $(cgroups); do
        mkdir "$group"
        for file in cpuset.cpus cpuset.mems; do
            [ ! -f "$group/../$file" ] || cat "$group/../$file" >"$group/$file"
        done
        # Pods get the CPU first. At the default weight they all share that of one process, and a burst of helm and kubectl, which on a
        # real cluster run elsewhere, starves nodes until their peers exclude them.
        [ ! -f "$group/cpu.shares" ] || echo 262144 >"$group/cpu.shares"
        [ ! -f "$group/cpu.weight" ] || echo 10000 >"$group/cpu.weight"
    done
    # No command substitution here: it would be a child of the job too, and be mistaken for the init process.
    env -u http_proxy -u https_proxy -u HTTP_PROXY -u HTTPS_PROXY \
        setsid unshare --net --mount --uts --ipc --pid --fork --kill-child --mount-proc \
        bash "$script" inside "$dir" >"$dir/log/init" 2>&1 </dev/null &
    await "the init process" pgrep --parent $!
    pgrep --parent $! >"$state/pid"
    # Until the cluster's own /run is mounted, this socket belongs to the host's containerd.
    await "containerd" test -s "$dir/log/containerd"
    await "containerd" run ctr version

    # The pause container, which only holds a pod's namespaces.
    mkdir "$state/pause"
    gcc -static -Os -s -o "$state/pause/pause" -x c - <<'END'
#include <signal.h>
#include <unistd.h>
static void end(int number) { _exit(0); }
int main(void) { signal(SIGTERM, end); signal(SIGINT, end); signal(SIGCHLD, SIG_IGN); for (;;) pause(); }
END
    load "$state/pause" pause:1 '{"User":"65535:65535","Entrypoint":["/pause"]}'

    await "the node" run kubectl wait --for condition=Ready node/node --timeout 60s
    await "the service account" run kubectl get serviceaccount default
    await "DNS" run getent hosts kubernetes
    trap - EXIT
    echo "The cluster is up after $SECONDS s."
}

down() {
    local pid
    if pid=$(init_pid); then
        kill -KILL "$pid"
        await "the init process to exit" test ! -e "/proc/$pid/ns/net"
    fi
    for group in $(cgroups); do
        [ ! -d "$group" ] || await "the removal of $group" find "$group" -depth -type d -delete
    done
    rm -rf --one-file-system "$state" "$dir/log/containerd"
}

with() {
    # A run that was killed may have left its cluster behind.
    down
    up
    trap down EXIT
    images
    run "$@"
}

case $verb in
with | up | images | run | down | tools | inside) "$verb" "$@" ;;
*) echo "unknown command: $verb" >&2; exit 2 ;;
esac
