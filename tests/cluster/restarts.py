"""Connections between pods while their network, or what runs them, is restarted, and after the network has been removed."""

import json
import time

import images
import talks
import viaduct
from machines import wait_for

# iperf3 has at most 128 streams.
STREAMS = 100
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


def connections(cluster, names, seconds, during):
    """Holds two hundred connections from the first pod to the second while `during` runs; returns what went wrong."""
    kubectl = cluster.control.kubectl
    client, server = names
    address = kubectl("get", "pod", server, "--output=jsonpath={.status.podIP}")
    ask = f"iperf3 --json -c {address} -P {STREAMS} -b 200k -l 1K -t {seconds} --bidir"
    # In the background: the kubelet, by which commands come into pods, may be what is restarted.
    script = f"cd /tmp; rm -f report; ({ask} >new 2>&1; mv new report) </dev/null >/dev/null 2>&1 &"
    kubectl("exec", client, "--", "sh", "-c", script)
    time.sleep(2)
    during()
    done = cluster.control.kubectl_command("exec", client, "--", "test", "-e", "/tmp/report")
    wait_for("iperf3 to end", lambda: cluster.control.succeeds(*done), seconds=seconds + 60)
    report = json.loads(kubectl("exec", client, "--", "cat", "/tmp/report"))
    # iperf3 resets some of its own streams when it ends, so only an earlier error counts.
    lasted = len(report.get("intervals", []))
    if "error" in report and lasted < seconds - 1:
        return [f"iperf3, after {lasted} of {seconds} seconds: {report['error']}"]
    # In the last second each of them carries.
    streams = report["intervals"][-2]["streams"]
    silent = [stream["socket"] for stream in streams if stream["bytes"] == 0]
    return [f"{len(silent)} of {len(streams)} streams are silent"] if silent or len(streams) < 2 * STREAMS else []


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
        "200 connections outlive an upgrade of all agents": connections(cluster, names, 40, upgrade),
        "200 connections outlive a restart of containerd and kubelets": connections(cluster, names, 30, restart_runtimes),
        "containers outlive it": restarted(cluster, names),
    }
    status = json.loads(cluster.nodes[0].run(viaduct.built() / "viaduct", "status", "--json"))
    if not status.get("encryption", {}).get("survives_agent", True):
        print("NOT RUN: the checks without agents, because this kernel has no WireGuard to take over")
        kubectl("delete", "pod", *names, "--wait=false")
        return results
    results |= {
        "pods lose nothing while routers are killed and no API server answers": alone(cluster, names),
        "200 connections outlive the removal of all routers": connections(cluster, names, 20, remove),
        "new connections pass without a router": connections(cluster, names, 5, lambda: None),
    }
    install = connections(cluster, names, 20, lambda: cluster.network.apply(cluster))
    results["200 connections outlive an installation"] = install
    kubectl("delete", "pod", *names, "--wait=false")
    return results
