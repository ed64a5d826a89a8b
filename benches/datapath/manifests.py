"""Builds the Kubernetes objects that the agents read."""

import json

from harness import Json
from topology import CHURN_IP, CHURN_PORTS, CLUSTER_IP, IPERF_PORT, NODE_PORT, POD_PORT, SERVICE_PORT, TARGET_PORT, Node

NAMESPACE = "default"
# Each port is denied by one of the two policies, and allowed by the other.
EGRESS_DENIED_PORT, INGRESS_DENIED_PORT = 9001, 9002
MEMIF_SETTINGS = f'memif.enabled = true\nmemif.namespaces = ["{NAMESPACE}"]'


def resource(kind: str, name: str, spec: Json, api_version: str = "v1") -> Json:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "namespace": NAMESPACE}, "spec": spec}


def node(host: Node) -> Json:
    vtep = {"addresses": [host.ip], "vni": 1, "port": 8472, "mac": host.vtep_mac}
    return resource("Node", host.name, {"podCIDRs": [f"{host.overlay_ip}/24"]}) | {
        "metadata": {"name": host.name, "annotations": {"viaduct/vtep": json.dumps(vtep)}},
        "status": {"addresses": [{"type": "InternalIP", "address": host.ip}]},
    }


def pod(name: str, host: Node, app: str, address: str | None) -> Json:
    item = resource("Pod", name, {"nodeName": host.name})
    item["metadata"]["labels"] = {"app": app}
    return item | {"status": {"podIPs": [{"ip": address}] if address else []}}


def memif_pod(name: str, host: Node, app: str, address: str | None, ports: str) -> Json:
    item = pod(name, host, app, address)
    item["metadata"]["annotations"] = {"viaduct/memif-ports": ports}
    return item


def services() -> list[Json]:
    def service(name: str, address: str, ports: list[Json]) -> Json:
        spec = {"type": "NodePort", "clusterIP": address, "selector": {"app": "server"}, "ports": ports}
        return resource("Service", name, spec)

    churn_ports = [
        {"name": f"{it.lower()}-{port}", "protocol": it, "port": port, "targetPort": port, "nodePort": port}
        for it in ("TCP", "UDP")
        for port in CHURN_PORTS
    ]
    return [
        service("server", CLUSTER_IP, [{"port": SERVICE_PORT, "targetPort": TARGET_PORT, "nodePort": NODE_PORT}]),
        service("churn", CHURN_IP, churn_ports),
    ]


def policies(rules: int) -> list[Json]:
    """Isolates the client's egress and the server's ingress, by pod selector and port. The last rule matches."""

    def policy(app: str, direction: str, peer_key: str, peer_app: str, extra_port: int) -> Json:
        numbers = (POD_PORT, IPERF_PORT, extra_port)
        ports = [{"protocol": it, "port": port} for it in ("TCP", "UDP") for port in numbers]
        ports += [{"protocol": it, "port": CHURN_PORTS[0], "endPort": CHURN_PORTS[-1]} for it in ("TCP", "UDP")]
        rule = {peer_key: [{"podSelector": {"matchLabels": {"app": peer_app}}}], "ports": ports}
        others = [
            {peer_key: [{"ipBlock": {"cidr": f"172.16.{n // 250}.{n % 250}/32"}}], "ports": [{"port": 1000 + n}]}
            for n in range(1, rules)
        ]
        spec: Json = {"podSelector": {"matchLabels": {"app": app}}, "policyTypes": [direction]}
        spec[direction.lower()] = [*others, rule]
        return resource("NetworkPolicy", app, spec, "networking.k8s.io/v1")

    return [
        policy("client", "Egress", "to", "server", INGRESS_DENIED_PORT),
        policy("server", "Ingress", "from", "client", EGRESS_DENIED_PORT),
    ]
