"""Checks AF_XDP mode: Kubernetes' suites pass, and the workers forward what a policy allows.

The fast path takes each flow's first packets, so the suites' short connections rarely reach a
worker. Longer exchanges between two pods show that the workers forward.
"""

import json
import time

import check
import e2e
import images
import suites
from machines import Failure, wait_for

NAMESPACE = "af-xdp"
SUITES = {"conformance": e2e.CONFORMANCE_COUNT, "policy": 51}
ROUND_TRIPS = 1000
ALLOWED, DENIED = 7000, 7001
LISTENERS = (f"TCP6-LISTEN:{ALLOWED}", f"UDP6-LISTEN:{ALLOWED}", f"TCP6-LISTEN:{DENIED}")
SERVER = "".join(f"socat {it},fork,reuseaddr,ipv6only=0 PIPE & " for it in LISTENERS) + "wait"
# Takes PROTOCOL/ADDRESS/PORT and the number of round trips. Single bytes never become GSO packets.
CLIENT = 'exec 3<>"/dev/$0" && for _ in $(seq "$1"); do printf x >&3 && read -rn 1 <&3 || exit 1; done'
POLICY = f"""apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: echo}}
spec:
  podSelector: {{}}
  ingress: [{{from: [{{podSelector: {{}}}}], ports: [{{port: {ALLOWED}}}, {{port: {ALLOWED}, protocol: UDP}}]}}]
  egress: [{{to: [{{podSelector: {{}}}}]}}]
"""


def forwarded(cluster):
    """Returns the number of packets that each node's workers have sent."""
    kubectl = cluster.control.kubectl
    agents = kubectl("-n", "viaduct", "get", "pods", "--selector=app.kubernetes.io/name=viaduct", "--output=json")
    counts = {}
    for pod in json.loads(agents)["items"]:
        status = kubectl("-n", "viaduct", "exec", pod["metadata"]["name"], "--", "viaduct", "status", "-o", "json")
        counts[pod["spec"]["nodeName"]] = sum(it["tx_packets"] for it in json.loads(status)["workers"])
    return counts


def forwarded_since(cluster, before, label):
    """Prints and returns the growth of each node's counter."""
    # Workers publish their counters periodically.
    time.sleep(1)
    counts = {node: count - before[node] for node, count in forwarded(cluster).items()}
    print(f"{label}: packets forwarded by workers: {counts}", flush=True)
    return counts


def exchange_faults(cluster):
    """Sends TCP and UDP in both families between two nodes under a policy, and returns the faults."""
    control, nodes = cluster.control, [it.name for it in suites.nodes(cluster)]
    pods = {"client": nodes[0], "server": nodes[-1]}

    def kubectl(*arguments, **options):
        return control.kubectl("-n", NAMESPACE, *arguments, **options)

    def echoes(target, count=1, seconds=3):
        client = ("timeout", str(seconds), "bash", "-c", CLIENT, target, str(count))
        return control.succeeds(*control.kubectl_command("-n", NAMESPACE, "exec", "client", "--", *client))

    wait_for("the ServiceAccount", lambda: kubectl("get", "serviceaccounts", "--output=name"))
    for name, node in pods.items():
        spec = json.dumps({"spec": {"nodeName": node, "terminationGracePeriodSeconds": 0}})
        kubectl("run", name, f"--image={images.latest('busybox')}", f"--overrides={spec}", "--", "sh", "-c", SERVER)
    kubectl("wait", "--for=condition=Ready", "pod", *pods, "--timeout=120s")
    ipv4, ipv6 = kubectl("get", "pod", "server", "--output=jsonpath={.status.podIPs[*].ip}").split()
    wait_for("a connection without a policy", lambda: echoes(f"tcp/{ipv4}/{DENIED}"))
    kubectl("apply", "-f", "-", input=POLICY)
    wait_for("the policy", lambda: not echoes(f"tcp/{ipv4}/{DENIED}"))

    faults = []
    for target in (f"{protocol}/{ip}/{ALLOWED}" for ip in (ipv4, ipv6) for protocol in ("tcp", "udp")):
        before = forwarded(cluster)
        if not echoes(target, ROUND_TRIPS, seconds=60):
            faults.append(f"{target}: the exchange failed")
        counts = forwarded_since(cluster, before, target)
        # Three quarters of the packets: one direction alone must not pass.
        if min(counts[node] for node in pods.values()) < 1.5 * ROUND_TRIPS:
            faults.append(f"{target}: of {2 * ROUND_TRIPS} packets, workers forwarded {counts}")
    return faults + [f"the policy allows {ip} port {DENIED}" for ip in (ipv4, ipv6) if echoes(f"tcp/{ip}/{DENIED}")]


def check_workers(cluster):
    """Runs the exchanges in a temporary namespace, and returns their spec."""
    cluster.control.kubectl("create", "namespace", NAMESPACE)
    try:
        faults = exchange_faults(cluster)
    except Failure as failure:
        faults = [str(failure)]
    finally:
        cluster.control.kubectl("delete", "namespace", NAMESPACE)
    return check.specs({"workers forward what a policy allows": faults})


def check_suites(cluster):
    """Runs the conformance and NetworkPolicy specs, then the exchanges, and returns all specs."""
    specs = []
    for group, expected in SUITES.items():
        before = forwarded(cluster)
        ran = e2e.run(cluster, group)
        forwarded_since(cluster, before, group)
        passed = sum(it.state == "passed" for it in ran)
        faults = [] if passed == expected else [f"{passed} passed"]
        specs += ran + check.specs({f"{expected} {group} specs pass": faults})
    return specs + check_workers(cluster)
