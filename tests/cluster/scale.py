"""./dev bench cluster: what a router needs in a cluster of thousands of nodes, two of which are real, and of thousands of pods."""

import json
import sys
import time
from datetime import datetime
from pathlib import Path

import programs
import viaduct
from control import PODS
from machines import Failure, wait_for

MANY = Path(__file__).with_name("many.py")
# What kwok does for a node and a pod.
STAGES = [
    "node/fast/node-initialize",
    "node/heartbeat-with-lease/node-heartbeat-with-lease",
    "pod/fast/pod-ready",
    "pod/fast/pod-delete",
]
PREFIX = "100.64.0.0/10"


def fill(cluster, count):
    """Has the first nodes run so many pods, as far as the API server knows."""
    kubectl, control = cluster.control.kubectl, cluster.control
    began = time.monotonic()
    kwok = programs.build(programs.KWOK)["kwok"]
    chosen = "--manage-nodes-with-annotation-selector=kwok.x-k8s.io/node=fake"
    stages = programs.module("kwok").source() / "kustomize/stage"
    behaviour = [f"--config={stages}/{stage}.yaml" for stage in STAGES]
    keys = f"--kubeconfig={cluster.folder}/keys/admin.conf"
    control.daemon("kwok", kwok, keys, "--manage-all-nodes=false", chosen, *behaviour)
    control.run(sys.executable, MANY, cluster.folder / "keys", "pods", count)

    def running():
        fields = "--field-selector=status.phase=Running"
        return len(kubectl("get", "pods", "--chunk-size=5000", fields, "--output=name").splitlines()) >= count

    wait_for("all pods to run", running, 600, log=control.log("kwok"))
    print(f"{count} pods run after {time.monotonic() - began:.1f} s", flush=True)


def measure(cluster, count, pods):
    """Adds so many nodes and pods, restarts the routers, and says how long they take to know all, and their memory."""
    kubectl, node = cluster.control.kubectl, cluster.nodes[0]
    # No pods for nodes without a machine.
    kubectl("label", "nodes", "--all", "pod-network=viaduct")
    viaduct.only_where_labelled(cluster)
    viaduct.configure(cluster, "viaduct.toml", {json.dumps(PODS): json.dumps([*PODS, PREFIX])})
    viaduct.apply(cluster)
    began = time.monotonic()
    cluster.control.run(sys.executable, MANY, cluster.folder / "keys", "nodes", count)
    print(f"{count} Node objects made in {time.monotonic() - began:.1f} s", flush=True)

    def status():
        said = node.run(viaduct.built() / "viaduct", "status", "-o", "json")
        return json.loads(said)

    def complete():
        try:
            return status()["routes"] > count
        except Failure:
            return False

    wait_for("all routes", complete, 300)
    print(f"known {time.monotonic() - began:.1f} s after the first was made", flush=True)
    if pods:
        fill(cluster, pods)
    kubectl("-n", "viaduct", "delete", "pod", "--all")
    wait_for("all routes", complete, 300)
    viaduct.wait_for_agents(cluster)
    log = kubectl("-n", "viaduct", "logs", "--selector=app.kubernetes.io/name=viaduct", "--tail=-1").splitlines()
    stamps = [datetime.fromisoformat(line.split()[0]) for line in log if "taking over" in line or " ready node=" in line]
    print(f"a router is ready {(stamps[1] - stamps[0]).total_seconds():.1f} s after its start", flush=True)
    pid = node.router()
    kinds = node.run("grep", "-E", "^(VmHWM|RssAnon|RssFile|RssShmem)", f"/proc/{pid}/status")
    print(kinds, end="", flush=True)
    used = node.run("sh", "-c", f"cut -d' ' -f14,15 /proc/{pid}/stat").split()
    print(f"processor time: {sum(map(int, used)) / 100} s")
