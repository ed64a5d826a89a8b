"""Builds the Kubernetes objects of the soak test."""

NAMESPACE = "soak"
ECHO_PORT, HTTP_PORT, DENIED_PORT = 8080, 8081, 9090
DNS_IP = "10.96.0.10"
# The first three bytes of two /24s.
OUTSIDE_NETWORK, LOAD_BALANCER_NETWORK = "203.0.113", "198.51.100"
# Outside servers. The crawlers keep resolving the first, and never resolve the second.
ALLOWED_IP, UNRESOLVED_IP = f"{OUTSIDE_NETWORK}.1", f"{OUTSIDE_NETWORK}.2"
PORTS = [
    {"name": "tcp", "protocol": "TCP", "port": ECHO_PORT},
    {"name": "udp", "protocol": "UDP", "port": ECHO_PORT},
    {"name": "http", "protocol": "TCP", "port": HTTP_PORT},
]


def metadata(name, **more):
    return {"name": name, "namespace": NAMESPACE, "uid": name, "creationTimestamp": "2026-01-01T00:00:00Z"} | more


def node(name, address, prefix):
    return {
        "metadata": {"name": name, "uid": name},
        "spec": {"podCIDR": prefix, "podCIDRs": [prefix]},
        "status": {"addresses": [{"type": "InternalIP", "address": address}]},
    }


def pod(name, node_name, app, socket_lb, ip=None):
    annotations = {} if socket_lb else {"viaduct/socket-lb": "false"}
    return {
        "metadata": metadata(name, labels={"app": app, "pod": name}, annotations=annotations),
        "spec": {"nodeName": node_name, "containers": [{"name": "main"}]},
        "status": {"phase": "Running", "podIP": ip, "podIPs": [{"ip": ip}]} if ip else {"phase": "Pending"},
    }


def service(name, ip, node_port=None):
    ports = [it | {"nodePort": node_port} if node_port and it["name"] != "http" else it for it in PORTS]
    kind = "NodePort" if node_port else "ClusterIP"
    return {"metadata": metadata(name), "spec": {"type": kind, "clusterIP": ip, "clusterIPs": [ip], "ports": ports}}


def load_balancer(name, host, traffic_policy):
    item = service(name, f"10.96.5.{host}")
    ip = f"{LOAD_BALANCER_NETWORK}.{host}"
    item["spec"] |= {"type": "LoadBalancer", "loadBalancerIP": ip, "externalTrafficPolicy": traffic_policy}
    return item


def dns_service():
    ports = [{"name": it.lower(), "protocol": it, "port": 53} for it in ("UDP", "TCP")]
    return {
        "metadata": metadata("kube-dns", namespace="kube-system"),
        "spec": {"type": "ClusterIP", "clusterIP": DNS_IP, "clusterIPs": [DNS_IP], "ports": ports},
    }


def endpoint_slice(name, backend):
    conditions = {"ready": True, "serving": True, "terminating": False}
    return {
        "metadata": metadata(name, labels={"kubernetes.io/service-name": name}),
        "addressType": "IPv4",
        "ports": PORTS,
        "endpoints": [{"addresses": [backend.ip], "conditions": conditions, "nodeName": backend.node.name}],
    }


def policy(name, labels, port=ECHO_PORT):
    """Isolates the pods with `labels`, and admits `app=client` pods to one TCP and UDP port."""
    rule = {
        "from": [{"podSelector": {"matchLabels": {"app": "client"}}}],
        "ports": [{"protocol": it, "port": port} for it in ("TCP", "UDP")],
    }
    return {
        "metadata": metadata(name),
        "spec": {"podSelector": {"matchLabels": labels}, "policyTypes": ["Ingress"], "ingress": [rule]},
    }


def domain_policy():
    """Lets the crawlers reach only those outside servers that they have resolved."""
    subject = {"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "crawler"}}}}
    egress = [
        {"action": "Accept", "to": [{"domainNames": ["*.example.test"]}]},
        {"action": "Deny", "to": [{"networks": [f"{OUTSIDE_NETWORK}.0/24"]}]},
    ]
    spec = {"tier": "Admin", "priority": 1, "subject": subject, "egress": egress}
    return {"metadata": {"name": "crawler"}, "spec": spec}


def ingress(name):
    """Routes the host `NAME.example` to the Service `name`."""
    path = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": HTTP_PORT}}}}
    rule = {"host": f"{name}.example", "http": {"paths": [path]}}
    return {"metadata": metadata(name), "spec": {"ingressClassName": "viaduct", "rules": [rule]}}


def ingress_class():
    return {"metadata": {"name": "viaduct"}, "spec": {"controller": "viaduct/ingress"}}
