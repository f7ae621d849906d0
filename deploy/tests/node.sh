#!/usr/bin/env bash
# One Kubernetes node: containerd and a kubelet, as process 1 of private namespaces. kube.py starts it.
# Usage: node.sh NAME IP POD_SUBNET DNS_IP DIRECTORY
#
# A cgroup namespace does not keep a process from creating cgroups, and the kubelet sets machine-wide sysctls. So both are
# read-only here, and pods have no resource limits.
set -euo pipefail
[ $$ = 1 ] || {
    echo "node.sh: this changes mounts. Use scripts/test-deploy.sh" >&2
    exit 1
}
name=$1 ip=$2 subnet=$3 dns=$4 dir=$5
hostname "$name"
mkdir -p "$dir"/{lib,log,cni}
mount -t tmpfs tmpfs /run
mount --bind "$dir/lib" /var/lib
mount --bind "$dir/log" /var/log
mount --make-rshared /var/lib

# crun refuses a mix of cgroup versions.
! mountpoint -q /sys/fs/cgroup/unified || umount /sys/fs/cgroup/unified
findmnt --submounts --list --noheadings --output TARGET /sys/fs/cgroup | xargs -n 1 mount -o remount,bind,ro
mount --bind /proc/sys/net /proc/sys/net
mount --rbind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    echo "${setting#*=}" >"/run/${setting#*/}"
    mount --bind "/run/${setting#*/}" "/proc/sys/${setting%=*}"
done

printf '#!/bin/sh\nexec %s --cgroup-manager=disabled "$@"\n' "$(command -v crun)" >"$dir/crun"
chmod +x "$dir/crun"
cat >"$dir/cni/pods.conflist" <<EOF
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "$subnet", "routes": [{"dst": "0.0.0.0/0"}]}}]}
EOF
cat >"$dir/containerd.toml" <<EOF
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "$dir/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = { conf_dir = "$dir/cni", bin_dir = "/usr/lib/cni" }
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { BinaryName = "$dir/crun" }
EOF
cat >"$dir/kubelet.yaml" <<EOF
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
volumePluginDir: $dir/plugins
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$dns]
clusterDomain: cluster.local
resolvConf: ""
cgroupsPerQOS: false
enforceNodeAllocatable: []
protectKernelDefaults: true
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
failSwapOn: false
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
evictionHard: {memory.available: 1Mi}
imageGCHighThresholdPercent: 100
# Tests kill containers repeatedly, and change Secrets.
featureGates: {KubeletCrashLoopBackOffMax: true}
crashLoopBackOff: {maxContainerRestartPeriod: 1s}
syncFrequency: 10s
EOF

containerd --config "$dir/containerd.toml" &
timeout 60 sh -c 'until [ -S /run/containerd/containerd.sock ]; do sleep 0.2; done'
ctr --namespace k8s.io images import "$DEPLOY_TEST_DIR/images.tar"
# A kubelet that is killed (status 137) starts again.
status=137
while [ $status = 137 ]; do
    kubelet --config "$dir/kubelet.yaml" --kubeconfig "$KUBECONFIG" --node-ip "$ip" &
    echo $! >/run/kubelet.pid
    wait $! && status=0 || status=$?
done
