"""A rolling update and a drain behind a `Cluster` and a `Local` Service, while `control` opens connections."""

import json
import subprocess
import sys

import images
from machines import wait_for

from control import ADDRESSES as ROUTER

NAME = "maintenance"
# Outside the nodes' subnet, so only BGP routes lead there.
ADDRESSES = {"Cluster": "10.93.0.8", "Local": "10.93.0.9"}
# Connects to each address until its input ends. The timeout is below TCP's first retransmission, so one lost SYN
# counts. A reset comes after the handshake, and is the end of an open connection that the router has moved.
# Each connection binds an unused port. The router is its own client, and would otherwise split a connection over two
# nodes, which leaves a half-closed socket in the pod for the next user of the port.
CLIENT = """
import collections, itertools, json, select, socket, sys
source, ports = sys.argv[1], itertools.count(int(sys.argv[2]))
counts = {address: collections.Counter() for address in sys.argv[3:]}
while not select.select([sys.stdin], [], [], 0.05)[0]:
    for address, count in counts.items():
        try:
            socket.create_connection((address, 80), 0.9, (source, next(ports))).close()
            count["connected"] += 1
        except ConnectionResetError:
            count["reset"] += 1
        except OSError as error:
            count[repr(error)] += 1
print(json.dumps(counts))
"""


def manifest():
    labels = {"app": NAME}
    container = {
        "name": NAME,
        "image": images.latest("agnhost"),
        "args": ["netexec", "--http-port=8080"],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 5},
        "lifecycle": {"preStop": {"sleep": {"seconds": 5}}},
    }
    spread = {
        "maxSkew": 1,
        "topologyKey": "kubernetes.io/hostname",
        "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
        "labelSelector": {"matchLabels": labels},
        "matchLabelKeys": ["pod-template-hash"],
    }
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [container], "topologySpreadConstraints": [spread]}}
    spec = {"replicas": 2, "selector": {"matchLabels": labels}, "template": pod}
    items = [{"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": NAME}, "spec": spec}]
    for policy, address in ADDRESSES.items():
        metadata = {"name": f"{NAME}-{policy.lower()}", "annotations": {"viaduct/addresses": address}}
        ports = [{"port": 80, "targetPort": 8080}]
        spec = {"type": "LoadBalancer", "externalTrafficPolicy": policy, "selector": labels, "ports": ports}
        items.append({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
    return json.dumps({"apiVersion": "v1", "kind": "List", "items": items})


def under_traffic(control, name, event, first_port):
    """Calls `event` while the client runs, and returns the faults."""
    command = control.command(sys.executable, "-c", CLIENT, ROUTER[0], first_port, *ADDRESSES.values())
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        event()
        counts = json.loads(client.communicate()[0])
    print(f"{name}: {counts}", flush=True)
    return [f"{name}: {address}: {it}" for address, it in counts.items() if set(it) - {"reset"} != {"connected"}]


def check(control, nodes):
    """Returns the faults. The nodes must have BGP sessions with `control`."""
    kubectl, selector = control.kubectl, f"--selector=app={NAME}"

    def hosts():
        return kubectl("get", "pods", selector, "--output=jsonpath={.items[*].spec.nodeName}").split()

    def next_hops(policy):
        route = control.run("ip", "route", "show", ADDRESSES[policy]).split()
        return {it.name for it in nodes if it.addresses[0] in route}

    def converge(drained=None):
        kubectl("rollout", "status", "deployment", NAME, "--timeout=180s")
        wait_for("the end of the old pods", lambda: len(hosts()) == 2)
        expected = {"Cluster": {it.name for it in nodes} - {drained}, "Local": set(hosts())}
        wait_for(f"routes through {expected}", lambda: {it: next_hops(it) for it in ADDRESSES} == expected)

    def update():
        kubectl("rollout", "restart", "deployment", NAME)
        converge()

    def drain():
        node = max(hosts())
        try:
            # The pods of other checks stay.
            kubectl("drain", node, f"--pod-selector=app={NAME}", "--timeout=120s")
            converge(node)
        finally:
            kubectl("uncordon", node)
        converge()

    # Without ports in the hash, one node would get all connections.
    control.run("sysctl", "-qw", "net.ipv4.fib_multipath_hash_policy=1")
    kubectl("apply", "-f", "-", input=manifest())
    try:
        converge()
        for address in ADDRESSES.values():
            request = ("curl", "--fail-early", "--max-time", "3", "--noproxy", "*", "--header", "Connection: close")
            request += (f"http://{address}/hostname?[1-20]",)
            wait_for(f"responses from {address}", lambda words=request: control.succeeds(*words))
        return under_traffic(control, "rolling update", update, 2000) + under_traffic(control, "drain", drain, 17000)
    finally:
        kubectl("delete", "-f", "-", input=manifest())
