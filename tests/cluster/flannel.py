"""The network `flannel`: its VXLAN back end and its Kubernetes subnet manager on each node. Nodes move from it to Viaduct."""

import json

import bridge
import programs
from control import PODS
from machines import wait_for

NETWORK = {
    "Network": PODS[0],
    "IPv6Network": PODS[1],
    "EnableIPv6": True,
    "Backend": {"Type": "vxlan"},
}
# What its plugin has the bridge plugin do; the MTU is what VXLAN leaves.
FILE = "10-flannel.conflist"
MTU = 1450


def prepare():
    """Builds it."""
    programs.build(programs.FLANNEL)


def run(cluster, node):
    """Starts it on a node."""
    program = programs.build(programs.FLANNEL)["flanneld"]
    node.write("/etc/flannel.json", json.dumps(NETWORK))
    kubeconfig = cluster.folder / "keys" / "admin.conf"
    log = node.log("flanneld")
    earlier = len(log.read_text()) if log.exists() else 0
    node.daemon("flanneld", "env", f"NODE_NAME={node.name}", program, kubeconfig, "/etc/flannel.json", "eth0")
    wait_for(f"flannel of {node.name}", lambda: "ready" in log.read_text()[earlier:], log=log)


def stop(node):
    """Ends it; its device, routes and bridge stay, as they always do."""
    node.stop("flanneld")


def start(cluster):
    """Gives each node its network."""
    for node in cluster.nodes:
        run(cluster, node)
        bridge.configure(node, FILE, "cni0", MTU)
