"""Connections between pods while their network, or what runs them, is restarted, and after the network has been removed."""

import collections
import json
import re
import subprocess

import images
import talks
import viaduct
from machines import Failure, wait_for

# iperf3 has at most 128 streams.
STREAMS = 100
# A line of iperf3's report: the start and end of one stream's interval, and the amount transferred.
INTERVAL = re.compile(r"^\[ *\d+\]\[[RT]X-C\] +([\d.]+)-([\d.]+) +sec +([\d.]+) ", re.MULTILINE)
POD = """apiVersion: v1
kind: Pod
metadata: {{name: {name}, labels: {{talks: "yes"}}}}
spec:
  nodeName: {node}
  terminationGracePeriodSeconds: 0
  containers:
    - name: main
      image: "{image}"
      command: [sh, -c, "iperf3 -s -D; exec /agnhost netexec --http-port=8080"]
"""


def connections(cluster, names, during, after=5, address=None):
    """Holds two hundred connections from the first pod to the second while `during` runs, and for `after` more seconds; returns
    what went wrong. `address` is that of a Service in front of the second pod."""
    control = cluster.control
    client, server = names
    address = address or control.kubectl("get", "pod", server, "--output=jsonpath={.status.podIP}")
    ask = f"iperf3 --forceflush -c {address} -P {STREAMS} -b 200k -l 1K -t 3600 --bidir"
    # In the background: the kubelet, by which commands come into pods, may be what is restarted.
    control.kubectl("exec", client, "--", "sh", "-c", f"{ask} </dev/null >/tmp/report 2>&1 &")

    def latest(second):
        """Waits for a complete report of this second or a later one; returns that second, and each stream's amount."""

        def reported():
            tail = control.kubectl_command("exec", client, "--", "tail", "-n", 6 * STREAMS, "/tmp/report")
            report = subprocess.run(control.command(*tail), text=True, capture_output=True, check=False).stdout
            if error := re.search("iperf3: .*", report):
                raise Failure(error[0])
            amounts = collections.defaultdict(list)
            for start, end, amount in INTERVAL.findall(report):
                # After a stall, iperf3 catches up with intervals that are too short for any data.
                if float(end) - float(start) > 0.5:
                    amounts[round(float(start))].append(float(amount))
            return max((it for it in amounts.items() if it[0] >= second and len(it[1]) >= 2 * STREAMS), default=None)

        return wait_for(f"iperf3's report of second {second}", reported)

    try:
        latest(1)
        during()
        second, amounts = latest(latest(0)[0] + after)
        # On a busy machine iperf3 itself can miss a second, but a broken connection stays silent.
        last = second + 5
        while 0 in amounts and second < last:
            second, amounts = latest(second + 1)
    except Failure as failure:
        return [str(failure)]
    finally:
        control.succeeds(*control.kubectl_command("exec", client, "--", "pkill", "-KILL", "--full", "^iperf3 .* -c "))
    return [f"{amounts.count(0)} of {len(amounts)} streams are silent"] if 0 in amounts else []


def pods(cluster):
    """Starts a pod on each of the first two nodes, where there is none; returns their names."""
    names = [f"stays-{node.name}" for node in cluster.nodes[:2]]
    for name, node in zip(names, cluster.nodes):
        manifest = POD.format(name=name, node=node.name, image=images.latest("agnhost"))
        cluster.control.kubectl("apply", "-f", "-", input=manifest)
    cluster.control.kubectl("wait", "--for=condition=Ready", "pod", *names, "--timeout=60s")
    return names


def restarted(cluster, names):
    """Which of these pods are not as they were started."""
    pods = json.loads(cluster.control.kubectl("get", "pods", *names, "--output=json"))["items"]
    states = {pod["metadata"]["name"]: pod["status"]["containerStatuses"][0] for pod in pods}
    return [f"{name}: {state}" for name, state in states.items() if state["restartCount"] or not state["ready"]]


def alone(cluster, names):
    """Kills all routers while no API server answers; what pods lose until they are back, and after."""
    control = cluster.control
    with talks.talking(cluster, names) as lost:
        # Without its manifest, the kubelet does not restart the API server.
        first, manifest = cluster.nodes[0], "/etc/kubernetes/manifests/kube-apiserver.yaml"
        server = first.run("pidof", "kube-apiserver").strip()
        first.run("sh", "-c", f"mv {manifest} /run && kill -KILL {server}")
        for node in cluster.nodes:
            node.run("kill", "-KILL", node.router())
            status = (viaduct.built() / "viaduct", "status")
            wait_for(f"the router of {node.name}", lambda n=node, s=status: n.succeeds(*s))
        first.run("mv", "/run/kube-apiserver.yaml", manifest)
        wait_for("the API server", lambda: control.succeeds(*control.kubectl_command("get", "--raw", "/readyz")), 180)
    control.kubectl("wait", "--for=condition=Ready", "nodes", "--all", "--timeout=120s")
    return lost


def check(cluster):
    """Restarts all routers, removes them, and installs them again; returns the results, by what was done."""
    kubectl = cluster.control.kubectl
    names = pods(cluster)

    def upgrade():
        cluster.network.upgrade(cluster)

    def restart_runtimes():
        for node in cluster.nodes:
            node.stop("containerd")
            node.start_containerd()
            node.stop("kubelet")
            node.start_kubelet()
        kubectl("wait", "--for=condition=Ready", "nodes", "--all", "--timeout=120s")

    def remove():
        kubectl("-n", "viaduct", "delete", "daemonset", "viaduct", "--cascade=foreground")

    results = {
        "200 connections outlive an upgrade of all agents": connections(cluster, names, upgrade),
        "200 connections outlive a restart of containerd and kubelets": connections(cluster, names, restart_runtimes, 10),
        "containers outlive it": restarted(cluster, names),
    }
    status = json.loads(cluster.nodes[0].run(viaduct.built() / "viaduct", "status", "-o", "json"))
    if not status.get("encryption", {}).get("survives_agent", True):
        print("NOT RUN: the checks without agents, because this kernel has no WireGuard to take over")
        kubectl("delete", "pod", *names, "--wait=false")
        return results
    results |= {
        "pods lose nothing while routers are killed and no API server answers": alone(cluster, names),
        "200 connections outlive the removal of all routers": connections(cluster, names, remove),
        "new connections pass without a router": connections(cluster, names, lambda: None, 2),
    }
    install = connections(cluster, names, lambda: cluster.network.apply(cluster))
    results["200 connections outlive an installation"] = install
    kubectl("delete", "pod", *names, "--wait=false")
    return results
