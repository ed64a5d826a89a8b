"""./dev test migration: as docs/migrate.md says, node by node, and back."""

import check
import e2e
import flannel
import restarts
import talks
import viaduct
from nodes import NETWORKS

# Pings of one pod that may be lost while a node moves, of 50 a second.
MOST_LOST = 100


def clean_up(cluster, node):
    """Runs the last step of the rollback, and returns the traces of Viaduct that remain on the node."""
    debug = ["debug", f"node/{node.name}", "--profile=sysadmin", "--attach", f"--image={viaduct.image(cluster)}"]
    host = ["--directory=/host/run/viaduct", "--bpffs=/host/sys/fs/bpf/viaduct"]
    print(cluster.control.kubectl(*debug, "--", "viaduct", "cleanup", f"--node={node.name}", *host), flush=True)
    flannel.stop(node)
    flannel.run(cluster, node)
    state = node.run("sh", "-c", "nft list tables; ip route; ip -6 route; ip neighbour; find /sys/fs/bpf -type f")
    return [line for line in state.splitlines() if "viaduct" in line or "proto 118" in line]


def check_moves(cluster):
    """Moves all nodes to Viaduct and back, under connections; returns the results, by what was done."""
    kubectl = cluster.control.kubectl

    def label(node, network):
        kubectl("label", "--overwrite", "node", node.name, f"pod-network={network}")

    def to_viaduct(node):
        flannel.stop(node)
        label(node, "viaduct")
        kubectl("-n", "viaduct", "rollout", "status", "daemonset", "viaduct", "--timeout=120s")

    def to_flannel(node):
        label(node, "flannel")
        kubectl("-n", "viaduct", "wait", "--for=delete", "pod", f"--field-selector=spec.nodeName={node.name}")
        node.run("rm", NETWORKS / "05-viaduct.conflist")
        flannel.run(cluster, node)

    for node in cluster.nodes:
        label(node, "flannel")
    viaduct.provide(cluster)
    viaduct.only_where_labelled(cluster)
    viaduct.configure(cluster, "viaduct.toml", {"#flannel = true": "flannel = true"})
    viaduct.apply(cluster)

    names = restarts.pods(cluster)
    results = {"pods reach each other with flannel": check.deployment(cluster)}
    for move, name in ((to_viaduct, "Viaduct"), (to_flannel, "flannel")):
        for node in cluster.nodes:
            with talks.talking(cluster, names) as lost:
                moved = restarts.connections(cluster, names, lambda n=node, m=move: m(n), 15)
            print(f"{node.name} has moved to {name}; of 50 pings a second were lost: {lost or 'none'}", flush=True)
            results[f"200 connections outlive the move of {node.name} to {name}"] = moved
            results[f"pods are apart for less than two seconds while {node.name} moves to {name}"] = [
                said for said in lost if talks.missing(said) > MOST_LOST
            ]
            # Pods that the other plugin has connected do not reach new ones on the same node.
            kubectl("delete", "pod", f"--field-selector=spec.nodeName={node.name}", "--selector=talks=yes")
            if move is to_flannel:
                results[f"the rollback leaves nothing of Viaduct on {node.name}"] = clean_up(cluster, node)
            restarts.pods(cluster)
            results[f"pods reach each other, {node.name} having moved to {name}"] = check.deployment(cluster)
    return results


def check_all(cluster):
    """Runs it; returns the exit code."""
    return e2e.summary(check.specs(check_moves(cluster)))
