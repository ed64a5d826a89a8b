"""Runs dpdk-testpmd as a restricted pod with a memif port, and has it echo a pod on another node."""

import json
import subprocess
import traceback

import check
import images
import testpmd
from machines import wait_for

NAMESPACE = "memif"
IMAGE = f"{images.REGISTRY}/testpmd:here"
FLOWS, ROUND_TRIPS = 8, 20
# Takes udp/ADDRESS/PORT, the flows, and the round trips of each. A datagram needs five buffers.
CLIENT = """for _ in $(seq "$1"); do
    exec 3<>"/dev/$0" || exit 1
    for n in $(seq "$2"); do
        printf -v sent %01000d "$n"
        printf %s "$sent" >&3 && [ "$(head -c 1000 <&3)" = "$sent" ] || exit 1
    done
done"""
RESTRICTED = {
    "runAsNonRoot": True,
    "runAsUser": testpmd.USER,
    "runAsGroup": testpmd.USER,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


def build_image(directory):
    """Returns the path of the image's archive."""
    testpmd.install(directory / "testpmd/own")
    images.pack(directory / "testpmd", {IMAGE: (None, None)}, directory / "testpmd.tar")
    return directory / "testpmd.tar"


def pod(name, node, image, command, annotations):
    container = {"name": name, "image": image, "command": command, "securityContext": RESTRICTED}
    spec = {"nodeName": node.name, "terminationGracePeriodSeconds": 1, "containers": [container]}
    metadata = {"name": name, "annotations": annotations}
    return json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})


def agent_pod(cluster):
    selectors = ("-l", "app.kubernetes.io/name=viaduct", f"--field-selector=spec.nodeName={cluster.nodes[-1].name}")
    return cluster.control.kubectl("-n", "viaduct", "get", "pods", *selectors, "--output=name").split()[0]


def port_status(cluster, agent):
    report = cluster.control.kubectl("-n", "viaduct", "exec", agent, "--", "viaduct", "interfaces", "-o", "json")
    return next((it["memif"] for it in json.loads(report)["interfaces"] if it.get("memif")), {})


def exchange_faults(cluster, agent):
    control, first, last = cluster.control, cluster.nodes[0], cluster.nodes[-1]

    def kubectl(*arguments, **options):
        return control.kubectl("-n", NAMESPACE, *arguments, **options)

    def echoes(ip, flows=1, round_trips=1, seconds=3):
        client = ("timeout", seconds, "bash", "-c", CLIENT, f"udp/{ip}/{testpmd.PORT}", flows, round_trips)
        return control.succeeds(*control.kubectl_command("-n", NAMESPACE, "exec", "client", "--", *client))

    last.import_images(build_image(cluster.folder))
    control.kubectl("create", "namespace", NAMESPACE)
    control.kubectl("label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
    wait_for("the ServiceAccount", lambda: kubectl("get", "serviceaccounts", "--output=name"))
    ports = {"viaduct/memif-ports": f"udp:{testpmd.PORT}"}
    kubectl("create", "-f", "-", input=pod("client", first, images.latest("busybox"), ["sleep", "600"], {}))
    kubectl("create", "-f", "-", input=pod("testpmd", last, IMAGE, testpmd.supervised(buffer_size=256), ports))
    kubectl("wait", "--for=condition=Ready", "pod", "client", "testpmd", "--timeout=120s")
    faults, total = [], FLOWS * ROUND_TRIPS
    ipv4, ipv6 = kubectl("get", "pod", "testpmd", "--output=jsonpath={.status.podIPs[*].ip}").split()
    for ip in (ipv4, ipv6):
        wait_for(f"the first echo from {ip}", lambda ip=ip: echoes(ip))
        before = port_status(cluster, agent)
        if not echoes(ip, FLOWS, ROUND_TRIPS, seconds=60):
            faults.append(f"{ip}: the exchange failed")
        after = port_status(cluster, agent)
        counts = {it: after[it] - before[it] for it in ("rx_packets", "rx_ordinary", "tx_packets", "tx_ordinary")}
        print(f"memif: {total} round trips with {after['client']} at {ip}: {counts}", flush=True)
        if min(counts["rx_packets"], counts["tx_packets"]) < total or counts["rx_ordinary"] > total / 2:
            faults.append(f"{ip}: the counters of {total} round trips are {counts}")
    return faults


def check_testpmd(cluster):
    """Returns the spec. No error escapes, so that the suites still run."""

    def attempt(namespace, *arguments):
        command = cluster.control.command(*cluster.control.kubectl_command("-n", namespace, *arguments))
        subprocess.run(command, stdin=subprocess.DEVNULL, check=False)

    agent = "ds/viaduct"
    try:
        agent = agent_pod(cluster)
        faults = exchange_faults(cluster, agent)
    except Exception:
        faults = [traceback.format_exc()]
    print("memif:", *(faults or ["passed"]), flush=True)
    if faults:
        attempt(NAMESPACE, "describe", "pods")
        attempt(NAMESPACE, "logs", "testpmd", "--tail=40")
        attempt("viaduct", "logs", agent, "--tail=20")
        for command in ("status", "interfaces", "drops"):
            attempt("viaduct", "exec", agent, "--", "viaduct", command)
    # testpmd keeps a core busy.
    attempt(NAMESPACE, "delete", "pods", "--all", "--timeout=60s")
    attempt(NAMESPACE, "delete", "namespace", NAMESPACE, "--wait=false")
    return check.specs({"an unprivileged testpmd echoes a pod on another node through memif": faults})
