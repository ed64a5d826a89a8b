"""./dev test kubectl: what `kubectl viaduct` says of a cluster that is well, and of one with faults."""

import contextlib
import os
import subprocess

import images
import restarts
import viaduct
from machines import Failure, wait_for

# Commands that all nodes are asked, and how their answers begin where all is well.
WELL = {"status": "ready: all", "peers": "all see each other: all", "connectivity": "healthy: "}
TUNNEL = 8472
# A service that selects nobody, and a policy that lets nobody connect.
EMPTY = """apiVersion: v1
kind: Service
metadata: {name: empty}
spec: {selector: {app: nobody}, ports: [{port: 80}]}
"""
CLOSED = """apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed}
spec: {podSelector: {}, policyTypes: [Ingress]}
"""


def command(cluster, *words):
    """Returns the command line that calls the plugin as a user does."""
    control = cluster.control
    link = control.program("kubectl-viaduct")
    if not link.exists():
        link.symlink_to(viaduct.built() / "viaduct")
    environment = [f"PATH={link.parent}:{os.environ['PATH']}", f"KUBECONFIG={cluster.folder / 'keys/admin.conf'}"]
    return control.command("env", *environment, "kubectl", "viaduct", *words)


def call(cluster, *words):
    """Calls the plugin as a user does; returns its exit code and what it says."""
    done = subprocess.run(command(cluster, *words), text=True, capture_output=True, check=False)
    return done.returncode, done.stdout + done.stderr


def says(cluster, text, *words, code=1):
    """What is wrong, unless the plugin comes to say this within a minute, and to end with this exit code; `None`: with any."""
    last = []

    def said():
        last[:] = call(cluster, *words)
        return code in (None, last[0]) and text in last[1]

    try:
        wait_for(f"{' '.join(words)} to say {text!r}", said)
    except Failure as failure:
        return [f"{failure}; exit code {last[0]}:\n{last[1]}"]
    return []


@contextlib.contextmanager
def rules(machine, table, hook, rule):
    """Has a machine drop packets meanwhile. `table`: its family and name."""
    machine.run("nft", f"add table {table}; add chain {table} in {{ type filter hook {hook}; }}; add rule {table} in {rule} drop")
    yield
    machine.run("nft", f"delete table {table}")


@contextlib.contextmanager
def applied(cluster, manifest):
    """Has the cluster some objects meanwhile."""
    cluster.control.kubectl("apply", "-f", "-", input=manifest)
    yield
    cluster.control.kubectl("delete", "-f", "-", input=manifest)


def killed(cluster):
    """Kills a node's router until the kubelet leaves a pause before the next start."""
    node = cluster.nodes[-1]

    def said():
        node.succeeds("pkill", "-KILL", "--exact", "viaduct")
        return f"no reply   from {node.name}: its pod is not running" in call(cluster, "status")[1]

    try:
        wait_for("status to name the node without a router", said, seconds=120)
    except Failure as failure:
        return [str(failure), call(cluster, "status")[1]]
    return says(cluster, WELL["status"], "status", code=0) or []


def check(cluster):
    """Calls all commands; returns the results, by what was looked at."""
    control, first = cluster.control, cluster.nodes[0]
    results = {f"{word}: all is well": says(cluster, text, word, code=0) for word, text in WELL.items()}
    # The machine may have no name server, which the doctor does not like.
    results["doctor: all ways are well"] = says(cluster, "4 of 4 paths between nodes work", "doctor", code=None)
    results["drops"] = [] if (said := call(cluster, "drops"))[0] == 0 else [said[1]]
    one, other = (f"default/{name}" for name in restarts.pods(cluster))
    explain = ("explain", "--from", one, "--to")
    results["both nodes explain a packet"] = says(cluster, ", the destination:", *explain, other, code=0)
    results["a policy would allow it"] = says(cluster, "allowed: ", "policy", "why", one, other, "8080", code=0)
    with rules(first, "inet broken", "prerouting priority -500", f"udp dport {TUNNEL}"):
        results["fault: a firewall drops the tunnel"] = says(cluster, f"allow UDP port {TUNNEL}", "doctor")
    hook = f"ingress device {first.name} priority 0"
    with rules(control, "netdev broken", hook, f"udp dport {TUNNEL} meta length > 1400"):
        results["fault: long packets are lost"] = says(cluster, "bytes too small", "connectivity")
    if cluster.proxy == "viaduct":
        with applied(cluster, EMPTY):
            results["fault: a service without endpoints"] = says(cluster, "default/empty has no endpoints", *explain, "default/empty", code=0)
    else:
        print("NOT RUN: a Service without endpoints, which needs --proxy viaduct")
    with applied(cluster, CLOSED):
        words = ("policy", "why", one, other, "8080")
        results["fault: a policy forbids it"] = says(cluster, "default/closed does not allow it", *words, code=0)
    if cluster.proxy == "viaduct":
        print("NOT RUN: dead DNS, which needs kube-proxy: Viaduct's Services bypass the rule that drops the queries")
    else:
        with contextlib.ExitStack() as stack:
            for node in cluster.nodes:
                stack.enter_context(rules(node, "inet broken", "prerouting priority -500", "udp dport 53"))
            results["fault: DNS is dead"] = says(cluster, "cluster DNS does not respond", "connectivity")
    results["fault: a router is killed"] = killed(cluster)
    names = ("get", "namespaces", "--output=name")
    wait_for("test namespaces to go", lambda: "connectivity" not in control.kubectl(*names))
    return results
