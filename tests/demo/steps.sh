# shellcheck shell=bash
# shellcheck disable=SC2016,SC2154 # jq expands its own variables; cluster.sh sets the globals.
# The demo's steps. Each one checks its claims against counters or replies before it prints them.

step_count=0
summary=()

step() { # TITLE
    printf '\n%d. %s\n' $((++step_count)) "$1"
}

say() { printf '   %s\n' "$*"; }

show_cluster() {
    local node pod mode modes=([1]=tc xdp xdp)
    local -A description=([tc]="eBPF at tc" [xdp]="AF_XDP workers")
    echo "Viaduct demo: three nodes and six pods in network namespaces, joined by VXLAN"
    step "Start an agent on each node, and add pods through the CNI plugin"
    create_underlay
    write_configuration
    for node in "${nodes[@]}"; do start_agent "$node"; done
    for node in "${nodes[@]}"; do wait_for_agent "$node"; done
    for pod in "${pods[@]}"; do add_pod "$pod"; done
    pod_manifests | apply pods.yaml
    for node in "${nodes[@]}"; do
        mode=${modes[node_number[$node]]}
        wait_for "node $node's three interfaces to be up in $mode mode" query "$node" interfaces -e \
            --arg mode "$mode" '[.interfaces[] | select(.state == "up" and .device.hook == $mode)]
                | length == 3'
        printf '   node %s  192.0.2.%d  %-14s  pods %s %s, %s %s\n' \
            "$node" "${node_number[$node]}" "${description[$mode]}" \
            "$node-web" "$(pod_ip "$node-web")" "$node-client" "$(pod_ip "$node-client")"
    done
}

show_gossip() {
    local node
    step "Learn routes by gossip: no Node objects, no static routes, one seed peer per node"
    if grep -rqE '^kind: Node$|^\[\[routes]]' "$run/manifests" "$run"/node-*.toml; then
        fail "the cluster has a source of routes other than gossip"
    fi
    for node in "${nodes[@]}"; do
        wait_for "node $node to learn 4 routes by gossip" query "$node" routes -e \
            '.routes | length == 4 and all(.state == "resolved" and .source == "gossip")'
    done
    query c routes '.routes | group_by(.node)[] | (map(.prefix) | sort | join(", ")) as $prefixes
        | .[0] | "   node c: \($prefixes) via \(.vtep) (\(.node)), source: \(.source)"'
    summary+=("gossip supplied all 12 routes")
}

# Prints the packets that a node's tc programs and its workers have taken from its pods.
packets_from_pods() { # NODE
    query "$1" interfaces '[.interfaces[] | select(.pod)]
        | "\(map(.fast_path.rx_packets) | add) \(map(.rx_packets) | add)"'
}

show_pings() {
    local node from to address tc workers old_tc old_workers replies
    local pings=0 all_tc=0 all_workers=0
    local -A before addresses
    step "Ping every pod from every other pod, twice, over IPv4 and IPv6"
    for node in "${nodes[@]}"; do before[$node]=$(packets_from_pods "$node"); done
    for to in "${pods[@]}"; do addresses[$to]=$(pod_ips "$to"); done
    for from in "${pods[@]}"; do
        for to in "${pods[@]}"; do
            [ "$from" != "$to" ] || continue
            for address in ${addresses[$to]}; do
                # A flow's first packets take the fast path, and the second ping a worker.
                replies=$(inside "$from" ping -nA -c 2 -w 10 "$address") || replies=
                [[ $replies == *"seq=1 ttl"* && $replies == *"seq=2 ttl"* ]] ||
                    fail "no reply from $to ($address) to $from"
                ((pings += 2))
            done
        done
    done
    for node in "${nodes[@]}"; do
        read -r old_tc old_workers <<<"${before[$node]}"
        read -r tc workers < <(packets_from_pods "$node")
        all_tc=$((all_tc + tc - old_tc))
        all_workers=$((all_workers + workers - old_workers))
    done
    ((pings == 120)) || fail "sent $pings pings instead of 120: a pod lacks an address"
    mostly $((all_tc + all_workers)) $((2 * pings)) "tc programs and workers"
    ((all_tc > 0 && all_workers > 0)) || fail "tc counted $all_tc packets, workers $all_workers"
    say "$pings of 120 pings answered; packets from pods: $all_tc forwarded at tc," \
        "$all_workers by workers"
    summary+=("$pings pings answered")
}

# Fails unless a counter covers 90% of the packets. The rest bypass a worker that a busy machine
# has stalled.
mostly() { # COUNTED PACKETS COUNTER_NAME
    (($1 * 10 >= $2 * 9)) || fail "$3 counted only $1 of $2 packets"
}

# Starts pktgen from b-client to c-web. It counts and drops the packets at c-web's interface.
start_pktgen() { # PKTGEN_ARGUMENTS...
    spawn pktgen b-client "$viaduct" pktgen -o json --engine af-xdp --size 64 --flows 16 \
        --interface eth0 --destination "$(pod_ip c-web)" \
        --receive-netns "$name-c-web" --receive eth0 --receive-hook tc "$@"
}

wait_for_pktgen() { wait "${pid_of[pktgen]}" || fail "pktgen failed"; }
pktgen_result() { jq -e ".$1 | floor" "$run/pktgen.out"; }

# Prints the packets that a node's workers have received and transmitted.
worker_packets() { # NODE
    query "$1" status '.workers | "\(map(.rx_packets) | add) \(map(.tx_packets) | add)"'
}

show_workers() {
    local node rx tx old_rx old_tx delivered rate build=debug
    local -A before
    step "Flood b-client -> c-web for 2 s with viaduct pktgen (64-byte UDP, AF_XDP on both nodes)"
    for node in b c; do before[$node]=$(worker_packets "$node"); done
    start_pktgen --duration 2
    wait_for_pktgen
    delivered=$(pktgen_result received)
    rate=$(pktgen_result received_per_s)
    ((delivered >= 1000)) || fail "pktgen delivered only $delivered packets"
    [[ $viaduct == */debug/* ]] || build=custom
    say "$rate packets/s delivered ($build build; ./dev bench measures release builds)"
    printf '   pktgen:         offered  %7d, delivered   %7d (it sends as fast as it can)\n' \
        "$(pktgen_result sent)" "$delivered"
    for node in b c; do
        read -r old_rx old_tx <<<"${before[$node]}"
        read -r rx tx < <(worker_packets "$node")
        mostly $((tx - old_tx)) "$delivered" "the workers of node $node"
        printf '   node %s workers: received %7d, transmitted %7d\n' \
            "$node" $((rx - old_rx)) $((tx - old_tx))
    done
    show_memif
    summary+=("workers forwarded $rate packets/s by AF_XDP, and $memif_rate by memif ($build build)")
}

show_memif() {
    local ports='[.interfaces[].memif | values]'
    wait_for "two memif ports on node a" query a interfaces -e \
        "$ports | map(select(.listening)) | length == 2"
    spawn pktgen a-client "$viaduct" pktgen -o json --engine memif --duration 0.5 \
        --interface eth0 --destination "$(pod_ip a-web)" \
        --receive-netns "$name-a-web" --receive eth0 --receive-hook memif
    wait_for_pktgen
    (($(pktgen_result received) >= 1000)) || fail "memif delivered fewer than 1000 packets"
    mostly "$(query a interfaces "$ports | map(.tx_packets - .tx_ordinary) | add")" \
        "$(pktgen_result received)" "the memif rings of node a"
    memif_rate=$(pktgen_result received_per_s)
    say "then a-client -> a-web through shared memory (memif): $memif_rate packets/s delivered"
}

get() { # NAMESPACE CURL_ARGUMENTS...
    inside "$1" curl --disable --fail --silent --show-error --noproxy '*' --max-time 10 "${@:2}"
}

# Resolves a name with the C library, using a pod's resolv.conf in a private mount namespace.
resolve() { # POD NAME
    mkdir -p "$run/etc"
    echo "nameserver 169.254.20.10" >"$run/etc/resolv.conf"
    inside "$1" unshare --mount sh -c 'mount --bind "$1" /etc && getent -s dns ahostsv4 "$2"' \
        - "$run/etc" "$2" | awk 'NR == 1 { print $1 }'
}

start_web_servers() {
    local node
    for node in "${nodes[@]}"; do
        spawn "$node-web" "$node-web" socat TCP4-LISTEN:8080,fork,reuseaddr \
            "EXEC:tests/demo/serve.sh $node-web"
        wait_for "the server in $node-web" get "$node-web" http://127.0.0.1:8080/
    done
}

start_ingress() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 30 \
        -subj /CN=shop.example -addext subjectAltName=DNS:shop.example \
        -keyout "$run/tls.key" -out "$run/tls.crt" 2>"$run/openssl.log"
    apply secret.yaml <<END
apiVersion: v1
kind: Secret
metadata: {name: shop, namespace: demo}
type: kubernetes.io/tls
data: {tls.crt: $(base64 -w0 "$run/tls.crt"), tls.key: $(base64 -w0 "$run/tls.key")}
END
    apply ingress.yaml <"$examples/ingress.yaml"
    spawn ingress a "$viaduct" ingress run --config "$run/node-a.toml" --directory "$run"
}

# Opens 45 connections once the URL works. All must succeed, and every backend must get some.
# Random balancing misses a backend once in 28 million runs.
show_balancing() { # LABEL NAMESPACE URL CURL_ARGUMENTS...
    local replies expected='^a-web [0-9]+, b-web [0-9]+, c-web [0-9]+$'
    wait_for "$3" get "${@:2}" --max-time 2
    replies=$(get "$2" "$3/?[1-45]" --fail-early "${@:4}" | sort | uniq -c |
        awk '{ printf "%s%s %d", (NR > 1 ? ", " : ""), $2, $1 }') || fail "a request to $3 failed"
    [[ $replies =~ $expected ]] || fail "$3 did not reach all three backends: $replies"
    printf '   %-13s %-26s %-14s %s\n' "$1" "$3" "from ${2/switch/outside}" "$replies"
}

show_services() {
    local node cluster_ip balancer_ip host=web.demo.svc.cluster.local
    step "Balance a Service over the three web pods, 45 connections per row"
    # A NodePort opens on the addresses of the Node object. The steps above ran without any.
    node_manifests | apply nodes.yaml
    apply service.yaml <"$examples/service.yaml"
    start_ingress
    start_web_servers
    for node in "${nodes[@]}"; do
        wait_for "the Service on node $node" query "$node" services -e \
            '.services | length == 3 and all(.backends | length == 3)'
    done
    wait_for "$host to resolve" resolve a-client "$host"
    cluster_ip=$(resolve a-client "$host") || fail "$host does not resolve"
    [ "$cluster_ip" = 10.96.0.10 ] || fail "$host resolves to $cluster_ip"
    balancer_ip=$(query a services '.services[].address | capture("^(?<ip>192\\.0\\.2\\.1..):80$").ip')
    say "DNS           $host -> $cluster_ip"
    show_balancing ClusterIP a-client "http://$cluster_ip"
    show_balancing NodePort switch http://192.0.2.1:30080
    show_balancing LoadBalancer switch "http://$balancer_ip"
    show_balancing Ingress switch https://shop.example \
        --cacert "$run/tls.crt" --resolve shop.example:443:192.0.2.1
    summary+=("DNS, ClusterIP, NodePort, LoadBalancer and HTTPS Ingress work")
}

reaches_a_web() { # POD CURL_ARGUMENTS...
    [ "$(get "$1" "http://$(pod_ip a-web):8080/" "${@:2}")" = a-web ]
}

policy_drops() {
    query a drops '[.drops[] | select(.verdict == "policy" and .pod == "demo/a-web").packets]
        | add // 0'
}

# A timeout alone could be a slow machine, so the policy's drop counter must grow too.
policy_is_enforced() {
    local drops
    drops=$(policy_drops) && ! reaches_a_web c-client --connect-timeout 1 &&
        (($(policy_drops) > drops)) && reaches_a_web b-client
}

draw_map() { "$viaduct" map --directory "$run" --node demo-a "$@"; }
map_has_denial() { draw_map --output json --verdict denied | jq -e '.links[0]'; }

show_policy() {
    local pod map=${VIADUCT_DEMO_PARENT:-target}/demo.svg
    step "Apply a NetworkPolicy that lets only b-client connect to a-web"
    for pod in b-client c-client; do
        reaches_a_web "$pod" || fail "$pod cannot connect to a-web without a policy"
    done
    say "without it: b-client connects, c-client connects"
    apply policy.yaml <"$examples/policy.yaml"
    wait_for "the policy to deny c-client and allow b-client" policy_is_enforced
    say "with it:    b-client connects, c-client is denied" \
        "(policy drops on node a: $(policy_drops))"
    wait_for "the denial on the map" map_has_denial
    mkdir -p "$(dirname "$map")"
    draw_map --output svg >"$map"
    rm "$run/manifests/policy.yaml"
    wait_for "the policy's removal" reaches_a_web c-client --connect-timeout 0.3
    summary+=("a NetworkPolicy denied one client and allowed another; see the map in $map")
}

worker_tx() { worker_packets "$1" | cut -d' ' -f2; } # NODE
workers_sent() { (($(worker_tx "$1") >= $2)); }      # NODE MINIMUM

show_crash() {
    local before sent lost
    step "kill -9 node c's agent and restart it, while b-client sends 1000 packets/s to c-web"
    before=$(worker_tx c)
    start_pktgen --rate 1000 --duration 300
    wait_for "traffic through the workers" workers_sent c $((before + 500))

    kill -KILL "${pid_of[agent-c]}"
    wait "${pid_of[agent-c]}" 2>/dev/null || (($? == 128 + 9))
    # Node c cannot be queried. The loss limit below proves that it delivered 1000 of these packets.
    before=$(worker_tx b)
    wait_for "traffic to the dead agent's node" workers_sent b $((before + 1500))
    say "agent dead:      node b sent $(($(worker_tx b) - before)) packets to node c's fast path"

    start_agent c
    wait_for_agent c
    wait_for "traffic through the new workers" workers_sent c 500
    say "agent restarted: its new workers forwarded $(worker_tx c) packets"

    kill -TERM "${pid_of[pktgen]}"
    wait_for_pktgen
    sent=$(pktgen_result sent)
    lost=$(pktgen_result lost)
    # The fast path takes over when the sockets close, or after the 500 ms heartbeat timeout.
    ((lost <= 500)) || fail "lost $lost of $sent packets, more than 500 ms of traffic"
    say "end to end:      $lost of $sent packets lost"
    summary+=("traffic survived kill -9 with $lost of $sent packets lost")
}

# Prints the packets that the switch has counted as VXLAN or as WireGuard.
seen_at_switch() { # COUNTER
    inside switch nft --json list counter netdev demo "$1" | jq '.nftables[1].counter.packets'
}

show_encryption() {
    local node pod encrypted
    step "Turn on WireGuard; the nodes exchange their keys by gossip"
    if ! printf '6.6\n%s\n' "$(uname -r)" | sort --version-sort --check=quiet; then
        say "skipped: encryption needs Linux 6.6"
        return
    fi
    for node in "${nodes[@]}"; do
        kill -TERM "${pid_of[agent-$node]}"
        wait "${pid_of[agent-$node]}"
        printf '[encryption]\nstate = "%s"\n' "$run/state" >>"$run/node-$node.toml"
        start_agent "$node"
    done
    for node in "${nodes[@]}"; do wait_for_agent "$node"; done
    inside switch nft -f - <<END
table netdev demo {
    counter plaintext {}
    counter wireguard {}
    chain count {
        type filter hook ingress devices = { to-a, to-b, to-c } priority 0
        udp dport 8472 counter name plaintext
        udp dport 7960 counter name wireguard
    }
}
END
    for pod in b-client c-client; do
        wait_for "$pod to connect through WireGuard" reaches_a_web "$pod" --connect-timeout 1
    done
    encrypted=$(seen_at_switch wireguard)
    ((encrypted > 0 && $(seen_at_switch plaintext) == 0)) || fail "the pods' traffic is not encrypted"
    say "both clients connect to a-web; the switch saw $encrypted WireGuard packets and no VXLAN"
    summary+=("WireGuard encrypted the traffic between nodes")
}

show_summary() {
    printf '\nSummary: all checks passed in %d s\n' "$SECONDS"
    printf '   - %s\n' "${summary[@]}"
}
