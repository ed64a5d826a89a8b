"""Turns BGP on by Helm, with BIRD on the machine `control` as the router and the client."""

import json

import helm
import images
import maintenance
import suites
import viaduct
from machines import Failure, wait_for

from control import ADDRESSES

NAME, PASSWORD = "bgp-check", "correct-horse"
# Outside the nodes' subnet, so only a BGP route leads there.
POOL, ADDRESS = "10.93.0.0/28", "10.93.0.7"
OBJECTS = {
    "apiVersion": "v1",
    "kind": "List",
    "items": [
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": NAME, "namespace": "viaduct"},
            "stringData": {"password": PASSWORD},
        },
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": NAME, "annotations": {"viaduct/addresses": ADDRESS}},
            "spec": {"type": "LoadBalancer", "selector": {"run": NAME}, "ports": [{"port": 80, "targetPort": 8080}]},
        },
    ],
}
VALUES = {
    "bgp": {"myASN": 65001, "peerAddress": ADDRESSES[0], "peerASN": 65000, "passwordSecret": NAME},
    "config": {"load_balancer": {"ignore_exclude_label": True}},
}


def start_router(control, nodes):
    lines = [f"router id {ADDRESSES[0]};", "protocol device {}"]
    lines.append("protocol kernel { merge paths; ipv4 { export all; }; }")
    lines += [
        f'protocol bgp {{ local as 65000; neighbor {it.addresses[0]} as 65001; passive; password "{PASSWORD}";'
        f" ipv4 {{ import where net ~ {POOL}; export none; }}; }}"
        for it in nodes
    ]
    control.write("/run/bird.conf", "\n".join(lines))
    control.daemon("bird", "bird", "-f", "-c", "/run/bird.conf", "-s", "/run/bird.ctl")


def run(cluster, nodes):
    control, values = cluster.control, cluster.folder / "bgp.json"
    pools = [*viaduct.pools(), {"name": "routed", "addresses": [POOL], "auto": False}]
    values.write_text(json.dumps(VALUES | {"loadBalancer": {"enabled": True, "pools": pools}}))
    control.kubectl("apply", "-f", "-", input=json.dumps(OBJECTS))
    control.kubectl("run", NAME, f"--image={images.latest('agnhost')}", "--", "netexec", "--http-port=8080")
    helm.apply(cluster, f"--values={values}")

    def next_hops():
        return control.run("ip", "route", "show", ADDRESS).count("via")

    def sessions():
        return control.run("birdc", "-s", "/run/bird.ctl", "show", "protocols").count("Established")

    wait_for("a route through each node", lambda: next_hops() == len(nodes))
    request = ("curl", "--silent", "--fail", "--max-time", "3", "--noproxy", "*", f"http://{ADDRESS}/hostname")
    wait_for("a response from the Service", lambda: control.succeeds(*request))
    control.log("routes").write_text("")
    control.daemon("routes", "ip", "monitor", "route")
    try:
        control.kubectl("-n", "viaduct", "rollout", "restart", "daemonset", "viaduct")
        viaduct.wait_for_agents(cluster)
        wait_for("the new agents' sessions", lambda: sessions() == len(nodes))
        flaps = [it for it in control.log("routes").read_text().splitlines() if ADDRESS in it]
        control.run(*request)
        control.kubectl("delete", "service", NAME)
        wait_for("the withdrawal", lambda: next_hops() == 0 and ADDRESS in control.log("routes").read_text())
    finally:
        control.stop("routes")
    return [f"a restart of the agents changed the route: {it}" for it in flaps]


def check(cluster):
    """Returns the faults. Needs an installation by Helm, and restores its values."""
    control, nodes, before = cluster.control, suites.nodes(cluster), cluster.folder / "before-bgp.json"
    before.write_text(json.dumps(json.loads(helm.run(cluster, "status", "--output=json")).get("config", {})))
    start_router(control, nodes)
    try:
        return run(cluster, nodes) + maintenance.check(control, nodes)
    except Failure as failure:
        return [str(failure)]
    finally:
        control.kubectl("delete", "pod", NAME, "--now", "--ignore-not-found")
        control.kubectl("delete", "-f", "-", "--ignore-not-found", input=json.dumps(OBJECTS))
        helm.run(cluster, "upgrade", "--reset-values", f"--values={before}")
        viaduct.wait_for_agents(cluster)
        control.stop("bird")
