"""Reboots a node of a cluster that has no kube-proxy."""

import json

import restarts
from machines import Failure, wait_for


def replace_kube_proxy(cluster):
    """Hands the Services over to Viaduct, as docs/migrate.md describes."""
    cluster.control.kubectl("-n", "kube-system", "delete", "daemonset", "kube-proxy", "--cascade=foreground")
    for node in cluster.nodes:
        node.run(node.program("kube-proxy"), "--cleanup")
    cluster.network.enable_services(cluster)


def check(cluster, traffic):
    """Returns what does not work after the reboot. `traffic` probes old and new pods, and a new Service."""
    kubectl = cluster.control.kubectl
    name, node = restarts.pods(cluster)[-1], cluster.nodes[:2][-1]
    if cluster.proxy != "viaduct":
        replace_kube_proxy(cluster)
    agent = ("-n", "viaduct", "-l", "app.kubernetes.io/name=viaduct", f"--field-selector=spec.nodeName={node.name}")

    def ready_container(query):
        status = json.loads(kubectl("get", "pods", *query, "--output=jsonpath={..containerStatuses[0]}"))
        return status["containerID"] if status["ready"] else None

    # Until the kubelet reports again, the API server still has the old containers as ready.
    before = {query: ready_container(query) for query in (agent, (name,))}
    node.reboot(cluster.control)
    try:
        for query, old in before.items():
            what = f"a new, ready container of the pod {' '.join(query)}"
            wait_for(what, lambda q=query, o=old: ready_container(q) not in (None, o), 180, node.log("kubelet"))
        cluster.await_dns()
        return traffic(cluster)
    except Failure as failure:
        return [str(failure)]
