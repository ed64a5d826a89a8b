"""The checks that every platform must pass. Each raises a Failure."""

import json

import everywhere
from machines import Failure

# The kinds of check that `kubectl viaduct connectivity` must have run.
CONNECTIVITY = {
    "on-one-node",
    "between-nodes",
    "full-size",
    "from-node",
    "cluster-ip",
    "name",
    "node-port",
    "host-port",
    "policy-allows",
    "policy-refuses",
}


def no_network(cluster):
    """The platform brings no CNI of its own, which could pass the other checks in Viaduct's place."""
    for node in cluster.nodes:
        if found := node.run("sh", "-c", "find /etc/cni /var/lib/rancher/k3s/agent/etc -name '*.conflist'; true"):
            raise Failure(f"{node.name} has a CNI configuration already: {found}")


def pods_start(cluster):
    """All nodes become ready, and so does CoreDNS, which needs the pod network and the API server's Service."""
    kubectl = cluster.control.kubectl
    kubectl("wait", "--for=condition=Ready", "nodes", "--all", "--timeout=180s")
    kubectl("-n", "kube-system", "rollout", "status", "deployment", "coredns", "--timeout=300s")


def connectivity(cluster):
    """Pods reach each other and Services on and between nodes, and a NetworkPolicy is enforced."""
    code, output = everywhere.call(cluster, "connectivity", "-o", "json")
    if code != 0:
        raise Failure(f"kubectl viaduct connectivity exited with {code}:\n{output}")
    report, _ = json.JSONDecoder().raw_decode(output)
    if skipped := CONNECTIVITY - {it["check"] for it in report["checks"] if it["attempted"]}:
        raise Failure(f"kubectl viaduct connectivity skipped {sorted(skipped)}:\n{output}")


def healthy(cluster):
    """`status` and `doctor` find no problem, for the cluster and on each node."""
    kubectl = cluster.control.kubectl
    wrong = everywhere.says(cluster, "ready: all", "status", code=0)
    wrong += everywhere.says(cluster, "healthy", "doctor", code=0)
    if wrong:
        raise Failure("\n".join(wrong))
    for pod in kubectl("-n", "viaduct", "get", "pods", "--output=name").split():
        kubectl("-n", "viaduct", "exec", pod, "--", "viaduct", "doctor")


INSTALLED = (pods_start, connectivity, healthy)
