"""An API server of a cluster as large as one likes. What it says of each object is as long as what real servers say.

Standard input has commands, a line each; each is answered by a line when it is done:
  churn PODS SECONDS          so many pods come and as many go, with the endpoints of their services
  storm COUNT SECONDS [PATH]  so many endpoints change in this time, each of another service; those are told who watch the path
  endpoint SERVICE POD        this pod answers for the service instead of the last of its endpoints; the answer has both addresses
"""

import argparse
import json
import ssl
import sys
import time
from ipaddress import ip_address

from mock_api import Json, MockApi, selected

arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
arguments.add_argument("--listen", default="127.0.0.1", help="its address")
arguments.add_argument("--port", type=int, default=6443)
arguments.add_argument("--certificate", help="for HTTPS: a file with it and its key")
arguments.add_argument("--own", required=True, help="the name of the first node, which runs as many pods as each other one")
arguments.add_argument("--own-address", default="192.0.2.1", help="the InternalIP of that node")
arguments.add_argument("--first", type=ip_address, default="100.64.0.0", help="where the pods' addresses begin: each node has a /24")
arguments.add_argument("--late", action="append", default=[], help="KIND:SECONDS: objects of this kind are listed that late")
for kind in ["nodes", "pods", "services", "policies"]:
    arguments.add_argument(f"--{kind}", type=int, default=1)
said = arguments.parse_args()
NODES, PODS, SERVICES, POLICIES, OWN = said.nodes, said.pods, said.services, said.policies, said.own
NAMESPACES = 1000
# Pods of a service.
ENDPOINTS = 10
# What happens to a pod between its creation and its end: the fields that change, and then it is gone.
STEPS = ["pending", "scheduled", "running", "leaving", "ended"]

TIME = "2026-01-01T00:00:00Z"
# Who wrote which field: a third of what a server says of an object.
MANAGED = [
    {
        "manager": manager,
        "operation": "Update",
        "apiVersion": "v1",
        "time": TIME,
        "fieldsType": "FieldsV1",
        "fieldsV1": {f"f:field-{n}": {"f:part": {}, "f:other-part": {}} for n in range(count)},
    }
    for manager, count in [("kube-controller-manager", 20), ("kubelet", 20)]
]


def node_name(n):
    return OWN if n == 0 else f"many-{n}"


def address(n, pod):
    """The address of a pod of a node."""
    return str(said.first + 256 * n + 2 + pod % 250)


def node(n):
    prefix = f"{said.first + 256 * n}/24"
    own = f"10.{128 + n // 256}.{n % 256}.1" if n else said.own_address
    vtep = {"addresses": [own], "vni": 1, "port": 8472, "mac": f"02:ff:00:00:{n // 256:02x}:{n % 256:02x}"}
    conditions = ["MemoryPressure", "DiskPressure", "PIDPressure", "Ready"]
    return {
        "metadata": {
            "name": node_name(n),
            "uid": f"00000000-0000-0000-0000-{n:012}",
            "creationTimestamp": TIME,
            "labels": {"kubernetes.io/hostname": node_name(n), "kubernetes.io/os": "linux"},
            "annotations": {"viaduct/vtep": json.dumps(vtep)},
            "managedFields": MANAGED,
        },
        "spec": {"podCIDR": prefix, "podCIDRs": [prefix]},
        "status": {
            "addresses": [{"type": "InternalIP", "address": own}],
            "conditions": [
                {"type": it, "status": str(it == "Ready"), "lastHeartbeatTime": TIME, "message": "kubelet has said so"}
                for it in conditions
            ],
            "images": [{"names": [f"registry.example/image-{it}:v1"], "sizeBytes": 12345678} for it in range(20)],
        },
    }


def pod(n, step="running"):
    """The pods of a service follow each other, and are on nodes that do."""
    on = n % NODES
    running = step in ("running", "leaving")
    app = n // ENDPOINTS
    environment = [{"name": f"SETTING_{it}", "value": f"the value of setting {it}"} for it in range(10)]
    status = {"phase": {"running": "Running", "leaving": "Running", "ended": "Succeeded"}.get(step, "Pending")}
    if running:
        status |= {"podIP": address(on, n // NODES), "podIPs": [{"ip": address(on, n // NODES)}]}
    kinds = ["Initialized", "Ready", "ContainersReady", "PodScheduled"]
    status["conditions"] = [{"type": it, "status": str(running), "lastTransitionTime": TIME} for it in kinds]
    scheduled = {"nodeName": node_name(on)} if step != "pending" else {}
    return {
        "metadata": {
            "name": f"app-{app}-7d4b9c-{n}",
            "namespace": f"team-{app % NAMESPACES}",
            "uid": f"00000000-0000-0000-0001-{n:012}",
            "creationTimestamp": TIME,
            "labels": {"app": f"app-{app}", "pod-template-hash": "7d4b9c", "tier": f"tier-{app % 3}"},
            "managedFields": MANAGED,
        },
        "spec": scheduled
        | {
            "containers": [
                {
                    "name": "main",
                    "image": "registry.example/team/application:v1.2.3",
                    "ports": [{"name": "http", "containerPort": 8080, "protocol": "TCP"}],
                    "env": environment,
                }
            ],
        },
        "status": status,
    }


def namespace(n):
    name = f"team-{n}"
    return {"metadata": {"name": name, "labels": {"kubernetes.io/metadata.name": name, "kind": f"kind-{n % 5}"}}}


def service(n):
    return {
        "metadata": {"name": f"app-{n}", "namespace": f"team-{n % NAMESPACES}", "managedFields": MANAGED[:1]},
        "spec": {
            "type": "ClusterIP",
            "clusterIP": f"10.{96 + n // 62500}.{n // 250 % 250}.{1 + n % 250}",
            "clusterIPs": [f"10.{96 + n // 62500}.{n // 250 % 250}.{1 + n % 250}"],
            "selector": {"app": f"app-{n}"},
            "ports": [{"name": "http", "protocol": "TCP", "port": 80, "targetPort": 8080}],
        },
    }


def endpoint(n):
    on = n % NODES
    return {
        "addresses": [address(on, n // NODES)],
        "conditions": {"ready": True, "serving": True, "terminating": False},
        "nodeName": node_name(on),
        "targetRef": {"kind": "Pod", "namespace": f"team-{n // ENDPOINTS % NAMESPACES}", "name": f"app-{n // ENDPOINTS}-7d4b9c-{n}"},
    }


def endpoint_slice(n, pods=None):
    return {
        "metadata": {
            "name": f"app-{n}-x",
            "namespace": f"team-{n % NAMESPACES}",
            "labels": {"kubernetes.io/service-name": f"app-{n}"},
            "managedFields": MANAGED[:1],
        },
        "addressType": "IPv4",
        "ports": [{"name": "http", "protocol": "TCP", "port": 8080}],
        "endpoints": [endpoint(it) for it in pods or range(n * ENDPOINTS, (n + 1) * ENDPOINTS)],
    }


def slices(n):
    """That of the API servers' own service is the first."""
    if n > 0:
        return endpoint_slice(n - 1)
    return {
        "metadata": {
            "name": "kubernetes",
            "namespace": "default",
            "labels": {"kubernetes.io/service-name": "kubernetes"},
        },
        "addressType": "IPv4",
        "ports": [{"name": "https", "protocol": "TCP", "port": said.port}],
        "endpoints": [{"addresses": [said.listen], "conditions": {"ready": True}}],
    }


def policy(n):
    """Each lets in who is of the tier before, and of the same kind of namespace."""
    peers = {
        "namespaceSelector": {"matchLabels": {"kind": f"kind-{n % 5}"}},
        "podSelector": {"matchLabels": {"tier": f"tier-{(n + 1) % 3}"}},
    }
    return {
        "metadata": {"name": f"policy-{n}", "namespace": f"team-{n % NAMESPACES}"},
        "spec": {
            "podSelector": {"matchLabels": {"tier": f"tier-{n % 3}"}},
            "policyTypes": ["Ingress"],
            "ingress": [{"from": [peers], "ports": [{"port": "http", "protocol": "TCP"}]}],
        },
    }


KINDS = {
    "/api/v1/nodes": (node, NODES),
    "/api/v1/pods": (pod, PODS),
    "/api/v1/namespaces": (namespace, NAMESPACES),
    "/api/v1/services": (service, SERVICES),
    "/apis/discovery.k8s.io/v1/endpointslices": (slices, SERVICES + 1),
    "/apis/networking.k8s.io/v1/networkpolicies": (policy, POLICIES),
}


class GeneratedApi(MockApi):
    """Generates each page on demand, and stores no object. A resource is named by its path."""

    # What happened before its start a server does not know.
    version = time.time_ns() // 1000

    def locate(self, path: str) -> tuple[str, str]:
        return path if path in KINDS else "", ""

    def keep_watches_alive(self) -> None:
        """Sends a bookmark every minute. An idle agent would list again, and lose the last change."""
        while True:
            time.sleep(60)
            self.send_bookmarks()

    def patch(self, resource: str, name: str, patch: Json) -> Json:
        return self.create(patch)

    def items(self, path: str, query: Json) -> Json:
        for kind, seconds in (it.split(":") for it in said.late):
            if path.endswith(f"/{kind}"):
                time.sleep(float(seconds))
        make, count = KINDS[path]
        first = int(query.get("continue", 0))
        last = min(first + int(query.get("limit", count)), count)
        if "fieldSelector" in query:
            # As a server would: it goes on until the page is full.
            last = count
            numbers = range(0, count, NODES if path == "/api/v1/pods" else count)
        else:
            numbers = range(first, last)
        more = str(last) if last < count else ""
        items = [it for it in map(make, numbers) if selected(it, query)]
        return {"metadata": {"resourceVersion": str(self.version), "continue": more}, "items": items}


def storm(count, seconds, path="/apis/discovery.k8s.io/v1/endpointslices"):
    """So many endpoints change, and those who watch the path are told."""
    began = time.monotonic()
    for n in range(count):
        app, other = n * 17 % SERVICES, (n * 170 + PODS // 2) % PODS
        now = endpoint_slice(app, [*range(app * ENDPOINTS, (app + 1) * ENDPOINTS - 1), other])
        tell(path, "MODIFIED", now)
        if path not in KINDS:
            json.dumps(now)  # A storm without a watch is the baseline, and must cost this server as much.
        time.sleep(max(0.0, began + seconds * (n + 1) / count - time.monotonic()))


def churn(count, seconds):
    """Pods are replaced one after another: a new one runs, then an old one ends, and its service has the new one."""
    began = time.monotonic()
    for n in range(count):
        pause = began + n * seconds / count - time.monotonic()
        if pause > 0:
            time.sleep(pause)
        # Spread over services and nodes.
        old = n * 7919 % PODS
        new = PODS + n
        for kind, step in zip(["ADDED", "MODIFIED", "MODIFIED"], STEPS):
            tell("/api/v1/pods", kind, pod(new, step))
        app = old // ENDPOINTS
        if app < SERVICES:
            rest = [it for it in range(app * ENDPOINTS, (app + 1) * ENDPOINTS) if it != old]
            tell("/apis/discovery.k8s.io/v1/endpointslices", "MODIFIED", endpoint_slice(app, [*rest, new]))
        for kind, step in [("MODIFIED", "leaving"), ("MODIFIED", "ended"), ("DELETED", "ended")]:
            tell("/api/v1/pods", kind, pod(old, step))


tls = None
if said.certificate:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(said.certificate)
api = GeneratedApi((said.listen, said.port), tls)
api.spawn(api.keep_watches_alive)
tell = api.publish
print("ready", flush=True)
for command in sys.stdin:
    answer = "done"
    match command.split():
        case ["churn", pods, seconds]:
            churn(int(pods), float(seconds))
        case ["storm", count, seconds, *path]:
            storm(int(count), float(seconds), *path)
        case ["endpoint", app, other]:
            first = int(app) * ENDPOINTS
            now = endpoint_slice(int(app), [*range(first, first + ENDPOINTS - 1), int(other)])
            answer = f"{service(int(app))['spec']['clusterIP']} {now['endpoints'][-1]['addresses'][0]}"
            tell("/apis/discovery.k8s.io/v1/endpointslices", "MODIFIED", now)
        case ["policy", port]:
            # The first one about a pod of the first node, which has one pod of each so many.
            apps = [n // ENDPOINTS for n in range(NODES, PODS, NODES)]
            about = (n for n in range(POLICIES) if any((n - app) % NAMESPACES == (n - app) % 3 == 0 for app in apps))
            changed = policy(next(about))
            changed["spec"]["ingress"][0]["ports"][0]["port"] = int(port)
            tell("/apis/networking.k8s.io/v1/networkpolicies", "MODIFIED", changed)
    print(answer, flush=True)
