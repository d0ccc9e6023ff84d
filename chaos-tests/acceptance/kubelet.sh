#!/bin/sh
# kubelet.sh NODE ADDRESS POD-NETWORK: runs containerd and a kubelet, in a directory that has
# `kubeconfig` and the images as *.tar. Run it under `unshare --mount --pid`: it mounts over
# directories of the machine, and its pods end with it.
set -eu
node=$1 address=$2 pods=$3
for dir in /run /var/lib /var/log; do mount -t tmpfs none $dir; done
mount --make-rshared /

# The kubelet changes these settings for the whole machine, so it gets copies of them.
for setting in vm/overcommit_memory:1 vm/panic_on_oom:0 kernel/panic:10 kernel/panic_on_oops:1 \
    kernel/keys/root_maxkeys:1000000 kernel/keys/root_maxbytes:25000000; do
    copy=$(mktemp -p /run)
    echo "${setting#*:}" >"$copy"
    [ ! -e "/proc/sys/${setting%:*}" ] || mount --bind "$copy" "/proc/sys/${setting%:*}"
done

mkdir /run/cni.d
cat >/run/cni.d/lab.conflist <<END
{"cniVersion": "0.4.0", "name": "lab", "plugins": [{"type": "ptp",
 "ipam": {"type": "host-local", "subnet": "$pods", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat >/run/containerd.toml <<END
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "/run/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "lab.invalid/busybox:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "/run/cni.d" }
containerd = { snapshotter = "native" }
END
cat >/run/kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
evictionHard: {memory.available: 1Mi}
failSwapOn: false
featureGates: {KubeletInUserNamespace: true}
imageGCHighThresholdPercent: 100
localStorageCapacityIsolation: false
oomScoreAdj: 0
resolvConf: ""
volumePluginDir: /run/volume-plugins
END

containerd --config /run/containerd.toml &
for image in *.tar; do
    ctr --connect-timeout 120s --namespace k8s.io images import --snapshotter native "$image"
done
kubelet --config /run/kubelet.yaml --kubeconfig kubeconfig --hostname-override "$node" \
    --node-ip "$address" --container-runtime-endpoint unix:///run/containerd/containerd.sock
