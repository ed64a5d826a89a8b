#!/usr/bin/env bash
# Three nodes, an underlay switch and six pods, all network namespaces of their
# own: starts a router on each node, has the CNI plugin connect the pods, and proves that every pod reaches every other.
set -euo pipefail
cd "$(dirname "$(readlink -f "$0")")/.."

keep=0
prefix=vddemo
run=/run/viaduct-demo
pins=/sys/fs/bpf/viaduct-demo
viaduct=${VIADUCT_BIN:-target/debug/viaduct}
plugin=${VIADUCT_CNI_BIN:-target/debug/viaduct-cni}
nodes=(a b c)
site=shop.example
declare -A number=([a]=1 [b]=2 [c]=3)
pids=()

inside() { # NAMESPACE COMMAND...: `ip netns exec` would hide the BPF filesystem
    local namespace=$1
    shift
    nsenter --net="/run/netns/$prefix-$namespace" -- "$@"
}

remove() {
    local pid namespace
    if [ -d "$run" ]; then
        for file in "$run"/*.pid; do
            [ -e "$file" ] || continue
            pid=$(cat "$file")
            # Only what this script started: the pid must still be a router of ours.
            grep -qza -- "$run" "/proc/$pid/cmdline" 2>/dev/null || continue
            kill -TERM "$pid" 2>/dev/null || true
            for _ in $(seq 50); do [ -d "/proc/$pid" ] || break; sleep 0.1; done
            kill -KILL "$pid" 2>/dev/null || true
        done
    fi
    for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
    for namespace in $(ip netns list | cut -d' ' -f1 | grep "^$prefix-" || true); do
        ip netns delete "$namespace"
    done
    rm -rf "$run"
    if [ -d "$pins" ]; then
        find "$pins" -type f -delete
        find "$pins" -depth -type d -delete
    fi
}

fail() {
    echo "demo: FAILED: $*" >&2
    for log in "$run"/*.log; do
        [ -e "$log" ] && { echo "--- $log"; tail -n 15 "$log"; } >&2
    done
    exit 1
}

case "${1:-}" in
--keep) keep=1 ;;
--stop)
    remove
    echo "demo: removed"
    exit 0
    ;;
"") ;;
*)
    echo "usage: demo.sh [--keep|--stop]" >&2
    exit 2
    ;;
esac

if ip netns list | grep -q "^$prefix-"; then
    echo "demo: one is there already; ./dev demo --stop removes it" >&2
    exit 1
fi
finish() {
    local code=$?
    if [ "$keep" = 0 ] || [ $code != 0 ]; then remove; fi
    exit $code
}
trap finish EXIT
trap 'exit 130' INT TERM

make_node() { # LETTER
    local node=$1 n=${number[$1]}
    ip netns add "$prefix-$node"
    inside "$node" sysctl -qw net.ipv6.conf.all.accept_dad=0 net.ipv6.conf.default.accept_dad=0
    inside "$node" ip link set lo up
    ip link add "$prefix-u$n" netns "$prefix-switch" type veth peer name eth0 netns "$prefix-$node"
    inside switch ip link set "$prefix-u$n" master switch up
    inside "$node" ip address add "192.0.2.$n/24" dev eth0
    inside "$node" ip link set eth0 up
    inside "$node" ip route add default via 192.0.2.254
}

connect_pod() { # NODE NAME: as a container runtime does it
    local node=$1 pod=$1-$2
    ip netns add "$prefix-$pod"
    inside "$pod" ip link set lo up
    jq -n --arg node "demo-$node" --arg run "$run" \
        '{ cniVersion: "1.1.0", name: "demo", type: "viaduct-cni", node: $node, directory: $run }' |
        CNI_COMMAND=ADD CNI_CONTAINERID="$pod" CNI_NETNS="/run/netns/$prefix-$pod" CNI_IFNAME=eth0 \
            CNI_ARGS="K8S_POD_NAMESPACE=demo;K8S_POD_NAME=$pod" inside "$node" "$plugin" >"$run/$pod.json" ||
        fail "$pod is not connected: $(jq -r .msg "$run/$pod.json")"
}

addresses() { # POD: as the plugin gave them
    jq -r '.ips[].address | split("/")[0]' "$run/$1.json"
}

start_router() { # LETTER
    local node=$1 log=$run/$1.log
    # No function call here: the pid has to be the router's own.
    nsenter --net="/run/netns/$prefix-$node" -- "$viaduct" run --config "examples/three-nodes/node-$node.toml" \
        --directory "$run" --bpffs "$pins" >"$run/$node.out" 2>"$log" &
    echo $! >"$run/$node.pid"
    for _ in $(seq 100); do
        grep -q '^ready$' "$run/$node.out" && return
        [ -d "/proc/$(cat "$run/$node.pid")" ] || fail "the router of node $node did not start"
        sleep 0.1
    done
    fail "the router of node $node was not ready in 10 s"
}

knows_all() { # LETTER
    local count=0
    for _ in $(seq 100); do
        count=$("$viaduct" routes --json --directory "$run" --node "demo-$1" |
            jq '[.routes[] | select(.state == "resolved")] | length')
        [ "$count" = 4 ] && return
        sleep 0.1
    done
    fail "node $1 knows $count ways of 4 after 10 s"
}

list_pods() { # As their nodes' routers name them
    local node pod addresses
    printf '%-11s %-7s %s\n' POD NODE ADDRESSES
    for node in "${nodes[@]}"; do
        while read -r pod addresses; do
            printf '%-11s %-7s %s\n' "$pod" "demo-$node" "$addresses"
        done < <("$viaduct" ports --json --directory "$run" --node "demo-$node" |
            jq -r '.ports[] | select(.pod) | "\(.pod) \(.addresses | join(" "))"')
    done
}

carried() { # Packets that all hooks have carried and all workers have received, all nodes together
    local node hooks=0 workers=0 counts
    for node in "${nodes[@]}"; do
        read -ra counts < <("$viaduct" ports --json --directory "$run" --node "demo-$node" |
            jq -r '[[.ports[].hooks.rx_packets], [.ports[].rx_packets]] | map(add) | join(" ")')
        hooks=$((hooks + counts[0]))
        workers=$((workers + counts[1]))
    done
    echo "$hooks $workers"
}

since() { # The same since an earlier count
    local now
    read -ra now < <(carried)
    echo "$((now[0] - $1)) $((now[1] - $2))"
}

node_object() { # LETTER: as a Kubernetes cluster has it
    local n=${number[$1]}
    cat <<EOF
apiVersion: v1
kind: Node
metadata: {name: demo-$1}
spec: {podCIDRs: [10.244.$n.0/24, 'fd00:10:244:$n::/64']}
status: {addresses: [{type: InternalIP, address: 192.0.2.$n}]}
---
EOF
}

pod_object() { # POD: with its name as its label
    cat <<EOF
apiVersion: v1
kind: Pod
metadata: {name: $1, namespace: demo, labels: {app: ${1#*-}}}
spec: {nodeName: demo-${1%-*}}
status: {podIPs: [$(addresses "$1" | sed "s/.*/{ip: '&'}/" | paste -sd,)]}
---
EOF
}

service_object() { # The service `web`, for which the pods with its label answer
    cat <<EOF
apiVersion: v1
kind: Service
metadata: {name: web, namespace: demo}
spec: {type: LoadBalancer, clusterIP: 10.96.0.10, selector: {app: web}, ports: [{port: 80, targetPort: 8080, nodePort: 30080}]}
EOF
}

site_objects() { # An Ingress that leads to the pods `web`, with its certificate
    cat <<EOF
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: viaduct}
spec: {controller: viaduct/ingress}
---
apiVersion: v1
kind: Service
metadata: {name: pages, namespace: demo}
spec: {clusterIP: 10.96.0.11, selector: {app: web}, ports: [{port: 80, targetPort: 8081}]}
---
apiVersion: v1
kind: Secret
metadata: {name: site, namespace: demo}
type: kubernetes.io/tls
data: {tls.crt: $(base64 -w0 "$run/site.crt"), tls.key: $(base64 -w0 "$run/site.key")}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: site, namespace: demo}
spec:
  ingressClassName: viaduct
  tls: [{hosts: [$site], secretName: site}]
  rules: [{host: $site, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: pages, port: {number: 80}}}}]}}]
EOF
}

manifest() { # FILE: the cluster has the objects of standard input
    cat >"$run/$1.new"
    mv "$run/$1.new" "$run/manifests/$1"
}

has_pods() { # POD...: these are the cluster's pods
    local pod
    for pod in "$@"; do pod_object "$pod"; done | manifest pods.yaml
}

knows_backends() { # COUNT: waits until all nodes know that the service has so many
    local node count
    for node in "${nodes[@]}"; do
        for _ in $(seq 100); do
            count=$("$viaduct" services web --json --directory "$run" --node "demo-$node" |
                jq '[.services[0].backends[]?] | length')
            [ "$count" = "$1" ] && continue 2
            sleep 0.1
        done
        fail "node $node does not know the service's $1 backends after 10 s"
    done
}

ask() { # FROM ADDRESS PORT: who answers 12 connections, and how many
    for _ in $(seq 12); do
        inside "$1" socat -T2 - "TCP4:$2:$3,connect-timeout=2" </dev/null 2>/dev/null || echo nobody
    done | sort | uniq -c | awk '{ printf "%s%s %d", (NR > 1 ? ", " : ""), $2, $1 } END { print "" }'
}

show() { # TEXT FROM ADDRESS PORT: asks, and says who answered
    local answers
    answers=$(ask "$2" "$3" "$4")
    printf '%-56s %s\n' "$1" "$answers"
    [[ $answers != *nobody* ]] || fail "$3 port $4 does not answer all connections"
}

echo "demo: three nodes on a switch, two pods on each, in namespaces $prefix-*"
mkdir -p "$run/manifests"
for node in "${nodes[@]}"; do node_object "$node"; done | manifest nodes.yaml
(umask 077 && head -c 32 /dev/urandom | od -An -v -tx1 | tr -d ' \n' >"$run/gossip.key")
ip netns add "$prefix-switch"
inside switch ip link add switch type bridge
inside switch ip link set switch up
inside switch ip address add 192.0.2.254/24 dev switch
for node in "${nodes[@]}"; do make_node "$node"; done
echo "demo: starting a router on each node"
for node in "${nodes[@]}"; do start_router "$node"; done
echo "demo: connecting the pods by the CNI plugin"
for node in "${nodes[@]}"; do
    for name in web dns; do connect_pod "$node" "$name"; done
done
has_pods {a,b,c}-{web,dns}
echo "demo: waiting until they have learned of each other (each was told of one)"
for node in "${nodes[@]}"; do knows_all "$node"; done
echo
"$viaduct" peers --directory "$run" --node demo-a
echo
list_pods
echo

echo "demo: every pod pings every other (5 packets each way, IPv4 and IPv6)"
printf '\n%-10s %-10s %-6s %-10s %9s %10s\n' FROM TO FAMILY RESULT "BY HOOKS" "BY WORKERS"
bad=0
for from in "${nodes[@]}"; do
    for name in web dns; do
        for to in "${nodes[@]}"; do
            for other in web dns; do
                [ "$from-$name" = "$to-$other" ] && continue
                for address in $(addresses "$to-$other"); do
                    read -ra before < <(carried)
                    result=ok
                    inside "$from-$name" ping -q -l 5 -c 5 -i 1 -W 1 "$address" >/dev/null || result=LOST
                    read -ra counts < <(since "${before[@]}")
                    # Each way is by one hook or worker on the same node, by two else.
                    least=10
                    [ "$from" = "$to" ] || least=20
                    [ $((counts[0] + counts[1])) -ge "$least" ] || result="$result, BY THE KERNEL"
                    [ "$result" = ok ] || bad=1
                    family=IPv4
                    [[ $address == *:* ]] && family=IPv6
                    printf '%-10s %-10s %-6s %-10s %9d %10d\n' "demo/$from-$name" "demo/$to-$other" "$family" "$result" "${counts[@]}"
                done
            done
        done
    done
done

echo
echo "demo: TCP from demo/a-web to demo/b-web for 3 seconds"
server=$(addresses b-web | head -n 1)
nsenter --net="/run/netns/$prefix-b-web" -- iperf3 -s -1 -B "$server" >/dev/null 2>&1 &
pids+=($!)
sleep 0.5
read -ra before < <(carried)
rate=$(inside a-web timeout 20 iperf3 -J -t 3 -c "$server" | jq '.end.sum_received.bits_per_second / 1e6 | floor') ||
    fail "no TCP from a-web to b-web"
read -ra counts < <(since "${before[@]}")
printf 'demo/a-web -> demo/b-web  %d Mbit/s, %d packets by hooks, %d by workers\n' "$rate" "${counts[@]}"

echo
echo "demo: the service web.demo, whose backends are the three pods called web; 12 connections each"
for node in "${nodes[@]}"; do
    # No function call here: the pid has to be the server's own.
    nsenter --net="/run/netns/$prefix-$node-web" -- socat TCP4-LISTEN:8080,fork,reuseaddr "SYSTEM:echo demo/$node-web" >/dev/null 2>&1 &
    pids+=($!)
done
service_object | manifest service.yaml
knows_backends 3
"$viaduct" services web --directory "$run" --node demo-a
echo
name=web.demo.svc.cluster.local
address=$(inside a-dns dig +short +tries=3 "@169.254.20.10" "$name") || fail "no DNS server answers a-dns"
[ "$address" = 10.96.0.10 ] || fail "$name is not known, but: $address"
show "from demo/a-dns, by name ($address, port 80)" a-dns "$address" 80
show "from outside, by a node's port (192.0.2.1, port 30080)" switch 192.0.2.1 30080
balanced=$("$viaduct" services web --json --directory "$run" --node demo-a |
    jq -r '.services[].at | select(startswith("192.0.2.1") and endswith(":80")) | split(":")[0]')
show "from outside, by its own address ($balanced, port 80)" switch "$balanced" 80
has_pods a-web c-web {a,b,c}-dns
knows_backends 2
show "from demo/a-dns, when demo/b-web has gone" a-dns "$address" 80

echo
echo "demo: the same pods over HTTPS, by an Ingress on node a"
page='import http.server, sys
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = (sys.argv[1] + "\n").encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
http.server.ThreadingHTTPServer(("", 8081), Page).serve_forever()'
for node in a c; do
    nsenter --net="/run/netns/$prefix-$node-web" -- python3 -c "$page" "demo/$node-web" >/dev/null 2>&1 &
    pids+=($!)
    for _ in $(seq 100); do
        inside "$node-web" ss -Hltn "sport = :8081" | grep -q . && continue 2
        sleep 0.1
    done
    fail "the page of $node-web has no server after 10 s"
done
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=demo \
    -addext "subjectAltName=DNS:$site" -keyout "$run/site.key" -out "$run/site.crt" 2>/dev/null
(umask 077 && site_objects | manifest site.yaml)
{
    cat examples/three-nodes/node-a.toml
    echo "[ingress]"
} >"$run/ingress.toml"
nsenter --net="/run/netns/$prefix-a" -- "$viaduct" ingress run --config "$run/ingress.toml" --directory "$run" >"$run/requests.log" 2>"$run/ingress.log" &
pids+=($!)
get() { # The page, as a browser outside gets it
    inside switch curl --fail --silent --show-error --noproxy '*' --max-time 5 --cacert "$run/site.crt" --resolve "$site:443:192.0.2.1" "https://$site/"
}
for _ in $(seq 100); do
    get >/dev/null 2>&1 && break
    sleep 0.1
done
for _ in $(seq 12); do get || echo nobody; done | sort | uniq -c >"$run/pages"
if [ "$(wc -l <"$run/pages")" != 2 ] || grep -q nobody "$run/pages"; then
    fail "https://$site/ does not show the pages of both pods: $(cat "$run/pages")"
fi
printf '%-56s %s\n' "from outside, https://$site/" "$(awk '{ printf "%s%s %d", (NR > 1 ? ", " : ""), $2, $1 }' "$run/pages")"
"$viaduct" explain --url "https://$site/" --directory "$run" --node demo-a

echo
[ "$bad" = 0 ] || fail "not every pod reached every other through hooks and workers"
echo "demo: every pod reached every other through hooks and workers"
if [ "$keep" = 1 ]; then
    cat <<EOF

It goes on running. Look around:
  $viaduct status --directory $run --node demo-a      (also: ports, routes, services, drops, peers)
  nsenter --net=/run/netns/$prefix-a-web ping $server
  nsenter --net=/run/netns/$prefix-switch tcpdump -ni switch udp port 8472
  ./dev demo --stop
EOF
fi
