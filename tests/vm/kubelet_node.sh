#!/usr/bin/env bash
# kubelet_node.sh FILES: runs the agent under a kubelet and containerd, and checks pods, a Service
# and a policy. It changes the whole system, so only cgroup_v2.sh's emulated machine may run it.
set -euo pipefail
grep -q systemd.run=/command /proc/cmdline || {
    echo "this script runs only in an emulated machine: use ./dev test cgroup-v2" >&2
    exit 2
}
files=$1 static_pods=/etc/kubernetes/manifests objects=/etc/viaduct/manifests cluster_ip=10.96.0.20 passed=0
export CONTAINERD_NAMESPACE=k8s.io

# Retries a command until it succeeds, or ends the test after ten minutes.
check() { # DESCRIPTION COMMAND...
    local deadline=$((SECONDS + 600))
    until "${@:2}" >/tmp/output 2>&1; do
        if ((SECONDS > deadline)); then
            journalctl --no-pager --lines 20 --unit kubelet --unit containerd
            tail -n 20 /var/log/pods/*/*/*.log /tmp/output || true
            printf 'FAILED: %s\n%s passed, 1 failed\n' "$1" $passed
            exit 1
        fi
        sleep 10
    done
    echo "ok after $SECONDS s: $1"
    ((++passed))
}

pods() {
    busybox wget -qO- http://127.0.0.1:10255/pods
}

pod_field() { # POD JQ_FILTER
    pods | jq --exit-status --raw-output ".items[] | select(.metadata.name == \"$1-node\") | $2"
}

is_ready() { # POD RESTARTS
    pod_field "$1" ".status.containerStatuses[0] | .ready and .restartCount == $2"
}

container_id() { # POD
    pod_field "$1" '.status.containerStatuses[0].containerID | ltrimstr("containerd://")'
}

in_pod() { # POD COMMAND...
    runc --root /run/containerd/runc/k8s.io exec "$(container_id "$1")" "${@:2}" </dev/null
}

reaches_web() { # POD ADDRESS PORT
    [ "$(in_pod "$1" busybox nc -w 10 "$2" "$3")" = web ]
}

# With DNAT, the socket's peer would be the ClusterIP.
socket_connects_to_backend() {
    in_pod client busybox sh -c "sleep 5 | nc $cluster_ip 81 & sleep 3; netstat -tn" | grep "$web_ip:8081 *ESTABLISHED"
}

policy_is_enforced() {
    reaches_web client $cluster_ip 80 && [[ $(in_pod other busybox nc -w 10 $cluster_ip 80 2>&1) == *"timed out"* ]]
}

has_only_cgroup_v2() {
    [ "$(findmnt --noheadings --types cgroup,cgroup2 --output FSTYPE)" = cgroup2 ]
}

agent_has_cgroup_namespace() {
    local namespace
    namespace=$(readlink "/proc/$(pidof -s viaduct)/ns/cgroup") && [ "$namespace" != "$(readlink /proc/1/ns/cgroup)" ]
}

start_pod() { # NAME SHELL_COMMAND
    cat >"$static_pods/$1.yaml" <<EOF
apiVersion: v1
kind: Pod
metadata: {name: $1, labels: {app: $1}}
spec:
  containers: [{name: main, image: "localhost/busybox:test", command: [busybox, sh, -c, "$2"]}]
EOF
}

start_node() {
    ip link add eth0 up type dummy
    ip address add 192.0.2.1/24 dev eth0
    ip route add default via 192.0.2.254
    mkdir -p $static_pods $objects /var/lib/{containerd,kubelet}
    # The root filesystem is an overlay, which cannot hold the containers' overlays.
    mount -t tmpfs none /var/lib/containerd
    mount -t tmpfs none /var/lib/kubelet
    cat >/etc/containerd/config.toml <<EOF
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/busybox:test"
cni = { bin_dir = "/opt/cni/bin" }
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { SystemdCgroup = true }
EOF
    cat >/etc/kubernetes/kubelet.yaml <<EOF
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
enableServer: false
address: 127.0.0.1
readOnlyPort: 10255
cgroupDriver: systemd
localStorageCapacityIsolation: false
staticPodPath: $static_pods
EOF
    cat >/etc/viaduct/viaduct.toml <<EOF
kubernetes = { manifests = "$objects", services = true, policies = true }
networks = [{ name = "default", vni = 1, cluster_prefixes = ["10.244.0.0/16"] }]
EOF
    cat >$objects/cluster.yaml <<EOF
apiVersion: v1
kind: Node
metadata: {name: node}
spec: {podCIDRs: [10.244.1.0/24]}
status: {addresses: [{type: InternalIP, address: 192.0.2.1}]}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  clusterIP: $cluster_ip
  selector: {app: web}
  ports: [{name: name, port: 80, targetPort: 8080}, {name: echo, port: 81, targetPort: 8081}]
EOF
    cp "$files/viaduct.json" $static_pods
    systemctl start dbus containerd
    for image in "$files"/*.tar; do
        ctr images import "$image" >/dev/null
    done
    systemd-run --quiet --unit kubelet "$files/kubelet" --config /etc/kubernetes/kubelet.yaml --hostname-override node
}

echo "Debian $(cat /etc/debian_version), $(containerd --version), $("$files/kubelet" --version)"
check "the host has only cgroup v2" has_only_cgroup_v2
start_node
check "the agent is ready" is_ready viaduct 0
check "the agent has a private cgroup namespace" agent_has_cgroup_namespace

start_pod web "nc -ll -p 8081 -e busybox cat & nc -ll -p 8080 -e busybox echo web"
start_pod client "sleep 3600"
start_pod other "sleep 3600"
for pod in web client other; do
    check "the pod $pod is ready" is_ready $pod 0
done
pods | jq '{apiVersion, kind: "List", items: [.items[] + {apiVersion, kind: "Pod"}]}' >$objects/pods.json
web_ip=$(pod_field web .status.podIP)
check "a pod reaches a pod" reaches_web client "$web_ip" 8080
check "a pod reaches the Service" reaches_web other $cluster_ip 80
check "the Service uses socket load balancing" socket_connects_to_backend

cat >$objects/policy.yaml <<EOF
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{from: [{podSelector: {matchLabels: {app: client}}}]}]
EOF
check "a policy allows one pod and denies another" policy_is_enforced
ctr tasks kill --signal KILL "$(container_id viaduct)"
check "the agent is ready again after SIGKILL" is_ready viaduct 1
check "the new agent enforces the policy" policy_is_enforced
check "the new agent uses socket load balancing" socket_connects_to_backend
echo "$passed passed, 0 failed"
