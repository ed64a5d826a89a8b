# shellcheck shell=bash
# Builds, queries and removes the demo's cluster: a switch, three nodes and six pods.

viaduct=${VIADUCT_BIN:-target/debug/viaduct}
plugin=${VIADUCT_CNI_BIN:-target/debug/viaduct-cni}
examples=examples/three-nodes
name=${VIADUCT_DEMO_PREFIX:-viaduct-}demo
run=${VIADUCT_DEMO_PARENT:-/run}/$name
pins=/sys/fs/bpf/$name
nodes=(a b c)
pods=({a,b,c}-{web,client})
declare -A node_number=([a]=1 [b]=2 [c]=3)
declare -A pid_of

fail() {
    echo "demo: FAILED: $*" >&2
    exit 1
}

# Repeats a command until it succeeds. The timeout allows for a busy machine.
wait_for() { # DESCRIPTION COMMAND...
    local deadline=$((SECONDS + 60))
    until "${@:2}" >"$run/last-wait.log" 2>&1; do
        ((SECONDS < deadline)) || fail "timed out waiting for $1"
        sleep 0.1
    done
}

# Runs a command in a network namespace. `ip netns exec` would hide the BPF filesystem.
inside() { # NAMESPACE COMMAND...
    nsenter --net="/run/netns/$name-$1" -- "${@:2}"
}

# Starts a background process in its own session, so that it can outlive the terminal.
spawn() { # LABEL NAMESPACE COMMAND...
    setsid nsenter --net="/run/netns/$name-$2" -- "${@:3}" \
        </dev/null >"$run/$1.out" 2>>"$run/$1.log" &
    pid_of[$1]=$!
}

# Runs a subcommand against a node's agent, and filters its JSON reply.
query() { # NODE SUBCOMMAND JQ_ARGUMENTS...
    "$viaduct" "$2" -o json --directory "$run" --node "demo-$1" | jq -r "${@:3}"
}

add_namespace() { # NAMESPACE
    ip netns add "$name-$1"
    inside "$1" ip link set lo up
}

create_underlay() {
    local node
    add_namespace switch
    inside switch ip -batch - <<END
link add br0 up type bridge
address add 192.0.2.254/24 dev br0
END
    for node in "${nodes[@]}"; do
        add_namespace "$node"
        inside "$node" tee /proc/sys/net/ipv6/conf/{all,default}/accept_dad <<<0 >/dev/null
        inside switch ip link add "to-$node" up master br0 type veth peer eth0 netns "$name-$node"
        inside "$node" ip -batch - <<END
address add 192.0.2.${node_number[$node]}/24 dev eth0
link set eth0 up
route add default via 192.0.2.254
END
    done
}

write_configuration() {
    local node
    mkdir "$run/manifests"
    (umask 077 && "$viaduct" key new >"$run/gossip.key")
    for node in "${nodes[@]}"; do
        sed "s|/run/viaduct-demo|$run|" "$examples/node-$node.toml" >"$run/node-$node.toml"
    done
}

start_agent() { # NODE
    rm -f "$run/agent-$1.out"
    # The flood measures the workers, so it must not move to the fast path when it overloads them.
    VIADUCT_MAX_QUEUE_WAIT_MS=0 spawn "agent-$1" "$1" "$viaduct" run --config "$run/node-$1.toml" \
        --directory "$run" --bpffs "$pins"
}

agent_is_ready() { grep -qx ready "$run/agent-$1.out"; }
agent_is_ready_or_dead() { agent_is_ready "$1" || ! kill -0 "${pid_of[agent-$1]}"; }

wait_for_agent() { # NODE
    wait_for "the agent of node $1" agent_is_ready_or_dead "$1"
    agent_is_ready "$1" || fail "the agent of node $1 did not start"
}

# Calls the CNI plugin as a container runtime does.
add_pod() { # POD
    local node=${1%-*}
    add_namespace "$1"
    jq -n --arg node "demo-$node" --arg directory "$run" \
        '{cniVersion: "1.1.0", name: "demo", type: "viaduct-cni", $node, $directory}' |
        CNI_COMMAND=ADD CNI_CONTAINERID=$1 CNI_NETNS=/run/netns/$name-$1 CNI_IFNAME=eth0 \
            CNI_ARGS="K8S_POD_NAMESPACE=demo;K8S_POD_NAME=$1" \
            inside "$node" "$plugin" >"$run/$1.json" ||
        fail "CNI ADD failed for $1: $(cat "$run/$1.json")"
}

pod_ips() { jq -r '.ips[].address | split("/")[0]' "$run/$1.json"; }
pod_ip() { pod_ips "$1" | grep -v :; }

# Publishes standard input to all agents, atomically.
apply() { # FILE_NAME
    cat >"$run/$1.new"
    mv "$run/$1.new" "$run/manifests/$1"
}

node_manifests() {
    local node number
    for node in "${nodes[@]}"; do
        number=${node_number[$node]}
        cat <<END
---
apiVersion: v1
kind: Node
metadata: {name: demo-$node}
spec: {podCIDRs: [10.244.$number.0/24, 'fd00:10:244:$number::/64']}
status: {addresses: [{type: InternalIP, address: 192.0.2.$number}]}
END
    done
}

pod_manifests() {
    local pod annotations
    for pod in "${pods[@]}"; do
        annotations=
        [[ $pod != a-* ]] || annotations="viaduct/memif-ports: 'udp:6024'"
        cat <<END
---
apiVersion: v1
kind: Pod
metadata: {name: $pod, namespace: demo, labels: {app: ${pod#*-}, pod: $pod}, annotations: {$annotations}}
spec: {nodeName: demo-${pod%-*}}
status: {podIPs: [$(pod_ips "$pod" | sed "s/.*/{ip: '&'}/" | paste -sd,)]}
END
    done
}

# Lists this shell's jobs, which may not have entered their namespace yet, and every process in
# the given namespaces.
cluster_pids() { # NAMESPACE...
    local namespace
    jobs -pr
    for namespace; do ip netns pids "$namespace"; done
}

# Removes a complete or partial cluster. Devices, routes and nftables rules go with their
# namespace. The cgroup programs detach when their links are unpinned.
remove_cluster() {
    local namespace namespaces=() pids deadline=$((SECONDS + 60))
    for namespace in switch "${nodes[@]}" "${pods[@]}"; do
        if [ -e "/run/netns/$name-$namespace" ]; then namespaces+=("$name-$namespace"); fi
    done
    # The redirection hides the shell's "Killed" notices.
    while mapfile -t pids < <(cluster_pids "${namespaces[@]}") && ((${#pids[@]})); do
        ((SECONDS < deadline)) || break
        kill -KILL "${pids[@]}" || true
        sleep 0.1
    done 2>/dev/null
    ((${#pids[@]} == 0)) || fail "cannot kill the processes ${pids[*]}"
    for namespace in "${namespaces[@]}"; do ip netns delete "$namespace"; done
    rm -rf "$pins" "$run"
}
