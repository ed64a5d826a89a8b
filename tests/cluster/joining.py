"""./dev test nodes: nodes join, leave, come back as others, and swap their addresses, while pods talk."""

import contextlib

import images
import removal
import restarts
import talks
from machines import Failure, wait_for


def reach(cluster, names, what):
    """Waits until all of these pods reach each other; what is wrong, if they do not."""
    known = talks.addresses(cluster, names)

    def pings():
        for name in names:
            for address in (address for other, its in zip(names, known) if other != name for address in its):
                ping = cluster.control.kubectl_command("exec", name, "--", "ping", "-q", "-c1", "-W1", address)
                if not cluster.control.succeeds(*ping):
                    return False
        return True

    try:
        wait_for(what, pings)
    except Failure as failure:
        return [str(failure)]
    return []


def on(cluster, node):
    """Starts a pod on a node; returns its name."""
    name = f"visits-{node.name}"
    manifest = restarts.POD.format(name=name, node=node.name, image=images.latest("agnhost"))
    cluster.control.kubectl("apply", "-f", "-", input=manifest)
    cluster.control.kubectl("wait", "--for=condition=Ready", f"pod/{name}", "--timeout=60s")
    return name


def routes(cluster, node):
    """The prefixes that the router of a node has ways to."""
    pod = cluster.control.kubectl(
        *("-n", "viaduct", "get", "pods", f"--field-selector=spec.nodeName={node.name}", "--output=name")
    ).strip()
    return cluster.control.kubectl("-n", "viaduct", "exec", pod, "--", "viaduct", "routes", "-o", "json")


def forgotten(cluster, prefix):
    """Waits until no node has a way to a prefix any more; who still has one."""

    def left():
        return [node.name for node in cluster.nodes if prefix in routes(cluster, node)]

    with contextlib.suppress(Failure):
        wait_for("a route to go", lambda: not left())
    return left()


def swap(cluster, one, other):
    """Gives each of two nodes the addresses of the other."""
    for node in (one, other):
        node.stop("kubelet")
    addresses = one.addresses, other.addresses
    one.set_addresses(())
    other.set_addresses(addresses[0])
    one.set_addresses(addresses[1])
    for node in (one, other):
        node.start_kubelet()
    query = "--output=jsonpath={.status.addresses[0].address}"
    for node in (one, other):
        wait_for(
            f"the new address of {node.name}",
            lambda n=node: cluster.control.kubectl("get", "node", n.name, query) == n.addresses[0],
        )


def check(cluster):
    """Does all of it; returns the results, by what was looked at."""
    names = restarts.pods(cluster)
    results = {}
    with talks.talking(cluster, names) as lost:
        number = len(cluster.nodes) + 1
        third = cluster.join(number)
        visitor = on(cluster, third)
        results["a third node joins"] = reach(cluster, [*names, visitor], "pods to reach those of a new node")
        prefixes = third.pods
        cluster.leave(third)
        results["a node that is deleted has no routes"] = forgotten(cluster, prefixes[0])
        cluster.control.kubectl("delete", "pod", visitor, "--force", "--ignore-not-found")
        third = cluster.join(number)
        visitor = on(cluster, third)
        same = [f"{third.name} has {prefixes} again"] if third.pods == prefixes else []
        results["it comes back with other prefixes"] = same + reach(
            cluster, [*names, visitor], "pods to reach those of a node that came back"
        )
    results["pods of other nodes lose nothing meanwhile"] = lost
    swap(cluster, cluster.nodes[1], third)
    results["two nodes swap their addresses"] = reach(
        cluster, [*names, visitor], "pods to reach each other after the swap"
    )
    cluster.control.kubectl("delete", "pod", *names, visitor, "--timeout=60s")
    results["nothing is left of Viaduct when it is removed"] = removal.check(cluster)
    return results
