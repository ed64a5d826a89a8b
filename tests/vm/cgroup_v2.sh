#!/usr/bin/env bash
# cgroup_v2.sh BINARIES KUBELET: boots Debian 13 with systemd and only cgroup v2, and runs
# kubelet_node.sh there. BINARIES is the directory of Viaduct's programs.
set -euo pipefail
binaries=$(realpath "$1") kubelet=$(realpath "$2")
cd "$(dirname "$(readlink -f "$0")")/../.."
# The guest sees only the checkout.
mkdir -p target/vm
files=$(mktemp -d -p "$PWD/target/vm")
trap 'rm -rf "$files"' EXIT
cp "$kubelet" "$files/kubelet"

# The guest has no API server, so the DaemonSet's pod becomes a static pod. Only its references to
# API objects change, and the probes' period, because an emulated CPU needs seconds for each probe.
yq 'select(.kind == "DaemonSet").spec.template + {apiVersion: "v1", kind: "Pod"}
    | .metadata.name = "viaduct"
    | .spec.containers[0]["startupProbe", "readinessProbe"].periodSeconds = 30
    | del(.spec.serviceAccountName)
    | (.spec.volumes[] | select(.secret)) |= {name, emptyDir: {}}
    | (.spec.volumes[] | select(.configMap)) |= {name, hostPath: {path: "/etc/viaduct"}}' \
    deploy/manifest.yaml >"$files/viaduct.json"
deploy/image/build.sh "$binaries"/viaduct{,-cni} "$files/viaduct.tar" \
    "$(jq -r '.spec.containers[0].image' "$files/viaduct.json")"

buildah=(buildah --root "$files/storage" --runroot "$files/run" --storage-driver vfs)
container=$("${buildah[@]}" from scratch)
"${buildah[@]}" copy --quiet "$container" /bin/busybox /bin/busybox
"${buildah[@]}" config --env PATH=/bin --cmd "busybox sleep 3600" "$container"
"${buildah[@]}" commit --quiet "$container" "docker-archive:$files/busybox.tar:localhost/busybox:test" >/dev/null

# On a busy host, two emulated CPUs spend their time waiting for each other.
VIADUCT_VM_CPUS=1 tests/vm/run.sh amd64 trixie "systemd-sysv dbus apparmor containerd runc iproute2 jq" \
    tests/vm/kubelet_node.sh "$files"
