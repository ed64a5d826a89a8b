"""The objects that sizes.py writes. Their sizes follow the limits in docs/limits.md.

Every accepted load opens a path that was closed: from the client pod to `PORT` of the tenant's pod,
or to a Service. The entry that opens it comes last.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from ipaddress import IPv4Address

from harness import Json, objects

TENANT = "tenant"
PORT = 8080
# The switch has all these addresses, so every endpoint accepts connections.
BACKENDS = "100.64.0.0/10"
# The number of pods on other nodes. Their `app` labels are v0, v1 and so on.
REMOTE_PODS = 200
ENDPOINTS_PER_SLICE = 1_000
CLIENT_PEER: Json = {"podSelector": {"matchLabels": {"app": "client"}}}


@dataclass
class Load:
    """Objects to write, each with the name of its API resource."""

    items: list[tuple[str, Json]]
    # The Service IPs that accept connections once the load is in force. Empty for policies.
    frontends: list[str] = field(default_factory=list)

    def __add__(self, other: "Load") -> "Load":
        return Load(self.items + other.items, self.frontends + other.frontends)


# Builds a load from its size and the client pod's IP.
Builder = Callable[[int, str], Load]


def address(base: str, offset: int) -> str:
    return str(IPv4Address(base) + offset)


def cidrs(count: int, first: int = 0) -> list[str]:
    """Returns host prefixes that are not adjacent, so that they cannot be merged."""
    return [f"{address('172.16.0.0', 2 * n)}/32" for n in range(first, first + count)]


def port_numbers(count: int, first: int = 0) -> list[int]:
    """Returns port numbers that are not adjacent, so that they cannot be merged."""
    return [10_000 + 2 * (n % 27_000) for n in range(first, first + count)]


def blocks(prefixes: list[str]) -> list[Json]:
    return [{"ipBlock": {"cidr": it}} for it in prefixes]


def selectors(count: int, first: int = 0) -> list[Json]:
    return [{"podSelector": {"matchLabels": {"app": f"v{n}"}}} for n in range(first, first + count)]


def rule(peers: list[Json], ports: list[int]) -> Json:
    return {"from": peers, "ports": [{"port": it} for it in ports]}


def policy(name: str, rules: list[Json], namespace: str = TENANT) -> Load:
    spec = {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": rules}
    return Load([("networkpolicies", {"metadata": objects.metadata(name, namespace=namespace), "spec": spec})])


def service(number: int, ports: int = 1, endpoints: int = 1, ranges: list[str] | None = None, timeout: int = 0) -> Load:
    """Returns a Service and its EndpointSlices. With `ranges` it is a load balancer.

    `timeout` is the session affinity timeout in seconds, or 0 for no affinity.
    """
    name, frontend = f"s{number}", address("10.96.1.0", number)
    numbers = [*port_numbers(ports - 1), PORT]
    spec: Json = {"clusterIP": frontend, "ports": [{"name": f"p{it}", "port": it, "protocol": "TCP"} for it in numbers]}
    item = {"metadata": objects.metadata(name, namespace=TENANT), "spec": spec}
    if ranges:
        frontend = address("198.18.1.0", number)
        spec |= {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": False, "loadBalancerSourceRanges": ranges}
        item["status"] = {"loadBalancer": {"ingress": [{"ip": frontend}]}}
    if timeout:
        spec |= {"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": timeout}}}
    load = Load([], [frontend])
    for first in range(0, endpoints, ENDPOINTS_PER_SLICE):
        offsets = range(first, min(first + ENDPOINTS_PER_SLICE, endpoints))
        labels = {"kubernetes.io/service-name": name}
        endpoint_slice = {
            "metadata": objects.metadata(f"{name}-{first}", namespace=TENANT, labels=labels),
            "addressType": "IPv4",
            "ports": spec["ports"],
            "endpoints": [{"addresses": [address("100.64.0.1", number + it)]} for it in offsets],
        }
        load.items.append(("endpointslices", endpoint_slice))
    load.items.append(("services", item))
    return load


def blocks_by_ports(size: int, client: str) -> Load:
    return policy("large", [rule(blocks([*cidrs(size - 1), f"{client}/32"]), [*port_numbers(size - 1), PORT])])


def exceptions(size: int, _client: str) -> Load:
    return policy("large", [rule([{"ipBlock": {"cidr": "0.0.0.0/0", "except": cidrs(size)}}], [PORT])])


def selector_peers(size: int, _client: str) -> Load:
    return policy("large", [rule([*selectors(size - 1), CLIENT_PEER], [PORT])])


def distinct_rules(count: int) -> list[Json]:
    return [*(rule(selectors(1, n), port_numbers(1, n)) for n in range(count - 1)), rule([CLIENT_PEER], [PORT])]


def many_rules(size: int, _client: str) -> Load:
    return policy("large", distinct_rules(size))


def many_policies(size: int, _client: str) -> Load:
    return Load([policy(f"p{n:04}", [it]).items[0] for n, it in enumerate(distinct_rules(size))])


def ports_by_ranges(size: int, client: str) -> Load:
    return service(1, ports=size, ranges=[*cidrs(size - 1), f"{client}/32"])


def many_endpoints(size: int, _client: str) -> Load:
    # The first EndpointSlice already opens the Service. A second Service marks the end of the load.
    return service(1, endpoints=size) + service(2)


def mixed_rule(number: int) -> Json:
    """Returns a rule with 5 selectors, 10 CIDRs and 10 ports. No two numbers give the same lists."""
    return rule(selectors(5, 5 * number) + blocks(cidrs(10, 10 * number)), port_numbers(10, 7 * number))


def mixed_rules(size: int, _client: str) -> Load:
    return policy("large", [*(mixed_rule(n) for n in range(size - 1)), rule([CLIENT_PEER], [PORT])])


def range_rules(size: int, _client: str) -> Load:
    """Returns a policy whose rules each need one nftables set for their CIDRs and one for their ports."""
    rules = []
    for n in range(size - 1):
        ranges = [{"port": 10_000 + 5_000 * it + n, "endPort": 10_100 + 5_000 * it + n} for it in range(10)]
        rules.append({"from": blocks(cidrs(10, 10 * n)), "ports": ranges})
    return policy("large", [*rules, rule([CLIENT_PEER], [PORT])])


def full_policy_namespace(size: int, _client: str) -> Load:
    """Returns `size` policies. Twenty use 99.5 % of each of a namespace's four limits."""
    load = Load([])
    for number in range(size):
        load += policy(f"p{number:02}", [mixed_rule(n) for n in range(199 * number, 199 * (number + 1))])
    return load + policy("z", [rule([CLIENT_PEER], [PORT])])


def full_service_namespace(size: int, client: str) -> Load:
    """Returns `size` load balancers, of which one in eight has an affinity timeout of its own.

    3,999 are one short of the limits on both, and use 96 % of the limits on source ranges.
    """
    load = Load([])
    for n in range(1, size + 1):
        timeout = 61 + 15 * n if n % 8 == 0 else 0
        last = service(n, ports=20, ranges=[*cidrs(11, 11 * n), f"{client}/32"], timeout=timeout)
        load.items += last.items
        load.frontends = last.frontends
    return load


def oversized_service(size: int, client: str) -> Load:
    return service(1, ports=size, endpoints=0, ranges=[*cidrs(size - 1), f"{client}/32"])


@dataclass(frozen=True)
class Shape:
    name: str
    build: Builder
    largest: int
    # The sizes to compare with ten times as much. Where a usual size needs little more heap than
    # the floor, which lowers the ratio, a second size follows if the limits permit it.
    usual: tuple[int, ...] = ()
    is_refused: bool = False


SHAPES = [
    Shape("ipBlocks x ports", blocks_by_ports, largest=12_500, usual=(100, 1_000)),
    Shape("except entries", exceptions, largest=24_998, usual=(200, 2_000)),
    Shape("selector peers", selector_peers, largest=1_000, usual=(100,)),
    Shape("rules", many_rules, largest=1_000, usual=(100,)),
    Shape("mixed rules", mixed_rules, largest=200),
    Shape("rules with port ranges", range_rules, largest=1_000),
    # The policy that isolates the tenant's pod takes one of the namespace's 4,000 rules.
    Shape("policies", many_policies, largest=3_999, usual=(100,)),
    Shape("ports x source ranges", ports_by_ranges, largest=500, usual=(50,)),
    Shape("endpoints", many_endpoints, largest=100_000, usual=(1_000,)),
    Shape("full namespace: policies", full_policy_namespace, largest=20),
    Shape("full namespace: Services", full_service_namespace, largest=3_999),
    Shape("refused policy", blocks_by_ports, largest=27_000, is_refused=True),
    Shape("refused Service", oversized_service, largest=22_000, is_refused=True),
]
