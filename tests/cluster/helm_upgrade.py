"""./dev test helm-upgrade: upgrades a release's chart and image, and rolls back, under traffic."""

import collections
import contextlib
import functools
import subprocess
from collections.abc import Callable, Iterator

import check
import helm
import images
import restarts
import talks
import viaduct
from cluster import Cluster
from machines import wait_for

import ingress

OBJECTS = """apiVersion: v1
kind: Service
metadata: {name: server}
spec:
  selector: {role: server}
  ports: [{name: http, port: 80, targetPort: 8080}, {name: iperf3, port: 5201}]
---
apiVersion: v1
kind: Pod
metadata: {name: denied}
spec:
  nodeName: node-1
  containers: [{name: main, image: "@IMAGE@"}]
"""
POLICY = """apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: roles}
spec:
  podSelector: {matchExpressions: [{key: role, operator: Exists}]}
  ingress: [{from: [{podSelector: {matchLabels: {talks: "yes"}}}]}]
"""
# curl prints the number of completed handshakes, and the HTTP status.
SERVED, DENIED = "1:200", "0:000"


def request(address: str, expected: str) -> str:
    """Returns the shell command for one request on a new connection."""
    timeout = 1 if expected == DENIED else 10
    return f"curl -s -o /dev/null -m {timeout} -w '%{{num_connects}}:%{{http_code}} ' http://{address}/ || true"


def start_pods(cluster: Cluster) -> tuple[list[str], str]:
    """Starts two isolated pods and a denied one. Returns the two, and the ClusterIP of the second."""
    kubectl = cluster.control.kubectl
    names = restarts.pods(cluster)
    for name, role in zip(names, ("client", "server"), strict=True):
        kubectl("label", "pod", name, f"role={role}")
    kubectl("apply", "-f", "-", input=OBJECTS.replace("@IMAGE@", images.latest("agnhost")))
    kubectl("wait", "--for=condition=Ready", "pod/denied", "--timeout=120s")
    address = kubectl("get", "service", "server", "--output=jsonpath={.spec.clusterIP}")

    def gets(pod: str, expected: str) -> bool:
        return kubectl("exec", pod, "--", "sh", "-c", request(address, expected)).strip() == expected

    wait_for("the Service", lambda: gets("denied", SERVED))
    kubectl("apply", "-f", "-", input=POLICY)
    wait_for("the policy", lambda: all(gets("denied", DENIED) for _ in range(3)) and gets(names[0], SERVED))
    return names, address


@contextlib.contextmanager
def requests(cluster: Cluster, pod: str, address: str, expected: str) -> Iterator[list[str]]:
    """Has a pod open connections meanwhile. At the end, the yielded list has the faults."""
    control, faults = cluster.control, []
    loop = f"for _ in $(seq 9000); do {request(address, expected)}; rm /tmp/stop 2>&- && exit; sleep 0.2; done; exit 1"
    command = control.command(*control.kubectl_command("exec", pod, "--", "sh", "-c", loop))
    # After an exception, the client ends with the cluster.
    client = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
    yield faults
    control.kubectl("exec", pod, "--", "touch", "/tmp/stop")
    counts = dict(collections.Counter(client.communicate()[0].split()))
    print(f"  {pod}, by handshakes and status: {counts}", flush=True)
    if set(counts) != {expected} or client.returncode != 0:
        faults.append(f"expected only {expected}, got {counts} and exit code {client.returncode}")


def upgrade(cluster: Cluster, flag: str) -> None:
    image = viaduct.image(cluster)
    helm.run(cluster, "upgrade", flag, f"--set=image.tag={image.split(':')[1]}")
    helm.await_image(cluster, image)


def rollback(cluster: Cluster) -> None:
    helm.run(cluster, "rollback")
    helm.await_image(cluster, viaduct.image(cluster, cluster.release))


def under_traffic(cluster: Cluster, names: list[str], address: str, step: Callable[[], None]) -> dict[str, list[str]]:
    """Runs a step, and returns the faults that each check found."""
    with (
        talks.talking(cluster, names) as lost,
        requests(cluster, names[0], address, SERVED) as failed,
        requests(cluster, "denied", address, DENIED) as leaked,
    ):
        broken = restarts.connections(cluster, names, step, address=address)
    counts = cluster.control.kubectl(*helm.AGENTS, "--output=jsonpath={..restartCount}")
    results = {
        "all agents are replaced, and 200 connections to a Service survive": broken,
        "no agent crashes": [] if set(counts.split()) == {"0"} else [f"restart counts: {counts}"],
        "no ping is lost": lost,
        "new connections succeed": failed,
        "the policy stays enforced": leaked,
        "new pods reach old pods and a new Service": check.deployment(cluster),
    }
    if cluster.proxy == "viaduct":
        results["an Ingress is reached from outside"] = ingress.check(cluster)
    return results


def check_steps(cluster: Cluster) -> dict[str, list[str]]:
    """Returns the faults of each step and check. The cluster must run `cluster.release`."""
    helm.await_image(cluster, viaduct.image(cluster, cluster.release))
    viaduct.provide_image(cluster)
    names, address = start_pods(cluster)
    steps = {
        "helm upgrade --reset-then-reuse-values": functools.partial(upgrade, cluster, "--reset-then-reuse-values"),
        "helm rollback": functools.partial(rollback, cluster),
        "helm upgrade --reuse-values": functools.partial(upgrade, cluster, "--reuse-values"),
    }
    results = {}
    for name, step in steps.items():
        print(name, flush=True)
        for text, faults in under_traffic(cluster, names, address, step).items():
            print(f"  {'FAILED' if faults else 'ok'}: {text}", *faults, sep="\n    ", flush=True)
            results[f"{name}: {text}"] = faults
    return results
