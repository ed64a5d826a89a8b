"""Checks policies beside a DNS cache like NodeLocal DNSCache, on a link-local address and the DNS ClusterIP."""

import contextlib
import itertools

import domain_rules
import suites
from machines import Failure, wait_for

from control import ADDRESSES, SITES

LINK_LOCAL = "169.254.25.10"
# Only the cache resolves this name.
NAME, ADDRESS = "cached.allowed.test", SITES["late.allowed.test"]
COREFILE = """.:53 {{
  bind {addresses}
  cache 30
  hosts /dev/null {{
    {record}
    fallthrough
  }}
  forward . {upstream}
}}
"""
RULES = (
    "PREROUTING -t raw -p {} -d {} --dport 53 -j NOTRACK",
    "OUTPUT -t raw -p {} -d {} --dport 53 -j NOTRACK",
    "OUTPUT -t raw -p {} -s {} --sport 53 -j NOTRACK",
    "INPUT -p {} -d {} --dport 53 -j ACCEPT",
    "OUTPUT -p {} -s {} --sport 53 -j ACCEPT",
)
NETWORK_POLICY = """apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: dns}}
spec:
  podSelector: {{matchLabels: {{run: plain}}}}
  policyTypes: [Ingress, Egress]
  egress: [{{to: [{peer}], ports: [{{port: 53, protocol: UDP}}, {{port: 53}}]}}]
"""
DNS_PODS = "{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}"


@contextlib.contextmanager
def cache(node, addresses):
    """Runs CoreDNS with the interface and the iptables rules of node-local-dns."""
    corefile = COREFILE.format(addresses=" ".join(addresses), record=f"{ADDRESS} {NAME}", upstream=ADDRESSES[0])
    node.write("/run/Corefile", corefile)
    with contextlib.ExitStack() as undo:
        # Not every kernel has dummy interfaces.
        node.run("ip", "link", "add", "nodelocaldns", "type", "bridge")
        undo.callback(node.run, "ip", "link", "delete", "nodelocaldns")
        for address in addresses:
            node.run("ip", "address", "add", address, "dev", "nodelocaldns")
        node.daemon("dns-cache", node.program("coredns"), "-conf", "/run/Corefile")
        undo.callback(node.stop, "dns-cache")
        for rule, protocol in itertools.product(RULES, ("tcp", "udp")):
            words = rule.format(protocol, ",".join(addresses)).split()
            node.run("iptables", "-I", *words)
            undo.callback(node.run, "iptables", "-D", *words)
        yield


def responses(client, server):
    """Returns whether the cache responds at `server` over UDP, and over TCP."""
    return [client.output(f"dig +short +time=2 +tries=1 {it} @{server} {NAME}") == ADDRESS for it in ("", "+tcp")]


def check_network_policy(client, cluster_ip):
    def expect(peer, server, allowed):
        wait_for(f"{allowed=} at {server} with {peer}", lambda: responses(client, server) == [allowed] * 2)

    block = f"{{ipBlock: {{cidr: {LINK_LOCAL}/32}}}}"
    for peer, allowed, denied in ((block, LINK_LOCAL, cluster_ip), (DNS_PODS, cluster_ip, LINK_LOCAL)):
        client.kubectl("apply", "-f", "-", input=NETWORK_POLICY.format(peer=peer))
        expect(peer, denied, allowed=False)
        expect(peer, allowed, allowed=True)


def run(cluster):
    node = suites.nodes(cluster)[-1]
    service = ("-n", "kube-system", "get", "service", "kube-dns", "--output=jsonpath={.spec.clusterIP}")
    cluster_ip = cluster.control.kubectl(*service)
    plain, *clients = (domain_rules.Client(cluster, name, node) for name in ("plain", *domain_rules.POLICIES))
    with cache(node, [LINK_LOCAL, cluster_ip]):
        check_network_policy(plain, cluster_ip)
        for client in clients:
            client.check_enforcement()
            client.expect("before a lookup at the cache", denied=[ADDRESS])
            if not all(responses(client, cluster_ip)):
                raise Failure(f"the queries of {client.name} miss the cache")
            client.expect("after a lookup at the cache", [ADDRESS])
    return [f"{client.name}: {fault}" for client in clients for fault in client.faults]


def check(cluster):
    """Returns the faults. Needs CoreDNS, and an installation by Helm."""
    return domain_rules.check(cluster, run)
