"""./dev test churn: a Deployment fills a node with pods, again and again, while other pods talk."""

import re
import time

import images
import restarts
import talks
from machines import Failure, wait_for

# What a kubelet takes by default.
PODS = 110
DEPLOYMENT = """apiVersion: apps/v1
kind: Deployment
metadata: {{name: many}}
spec:
  replicas: {replicas}
  selector: {{matchLabels: {{app: many}}}}
  template:
    metadata: {{labels: {{app: many}}}}
    spec:
      nodeSelector: {{kubernetes.io/hostname: {node}}}
      terminationGracePeriodSeconds: 1
      containers: [{{name: pause, image: "{image}", args: [pause]}}]
"""
# What a node's network consists of, without counters.
NETWORK = ["ip -brief link", "ip route", "ip -6 route", "nft -s list table inet viaduct"]
# The conntrack quota fills its sets with a random sample of all connections, the kubelet's too.
SAMPLES = re.compile(r"((?:set|map) quota_\w+ \{[^{}]*flags dynamic[^{}]*?)\s*elements = \{[^}]*\}")
# Files that the router has open for a moment, and links of pods that stay.
SPARE = 4


def network(node):
    """All that a node has for its pods, and how many files its router has open."""
    lines = [line for words in NETWORK for line in SAMPLES.sub(r"\1", node.run(*words.split())).splitlines()]
    files = node.run("sh", "-c", f"ls /proc/{node.router()}/fd | wc -l")
    return sorted(lines), int(files)


def fill(cluster, node):
    """Makes as many pods as the node has room for, and deletes them."""
    kubectl = cluster.control.kubectl
    there = kubectl("get", "pods", "--all-namespaces", "--output=name", f"--field-selector=spec.nodeName={node.name}")
    replicas = PODS - len(there.splitlines())
    began = time.monotonic()
    manifest = DEPLOYMENT.format(replicas=replicas, node=node.name, image=images.latest("agnhost"))
    kubectl("apply", "-f", "-", input=manifest)
    kubectl("rollout", "status", "deployment", "many", "--timeout=600s")
    made = time.monotonic()
    kubectl("delete", "deployment", "many", "--cascade=foreground", "--timeout=600s")
    print(f"{replicas} pods: made in {made - began:.0f} s, deleted in {time.monotonic() - made:.0f} s", flush=True)


def check(cluster, times):
    """Fills a node so many times; returns the results, by what was looked at."""
    kubectl, node = cluster.control.kubectl, cluster.nodes[0]
    names = restarts.pods(cluster)
    before, open_files = network(node)
    left = []

    def gone():
        now, number = network(node)
        return now == before and number <= open_files + SPARE

    with talks.talking(cluster, names) as lost:
        for _ in range(times):
            fill(cluster, node)
            try:
                wait_for("nothing of the pods to be left", gone, seconds=300)
            except Failure:
                now, number = network(node)
                left += [f"{number} open files, {open_files} before", *sorted(set(now) ^ set(before))]
    kubectl("delete", "pod", *names, "--wait=false")
    return {
        f"pods that stay lose nothing while {PODS} come and go {times} times": lost,
        "nothing is left of pods that are gone": left,
    }
