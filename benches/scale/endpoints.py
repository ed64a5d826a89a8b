"""Compares the latency of one endpoint change with kube-proxy's.

Both watch one kube-apiserver and take turns. The latency runs from the start of the EndpointSlice
write until a new connection reaches the new backend by DNAT.
"""

import argparse
import http.client
import importlib
import json
import math
import signal
import ssl
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from ipaddress import IPv4Address
from pathlib import Path

from harness import (
    BINARIES,
    Json,
    client_socket,
    fail,
    ip,
    listen,
    objects,
    run_confined,
    sandbox,
    soak,
    verdict,
    wait_until_idle,
)

control = importlib.import_module("control")
machines = importlib.import_module("machines")
programs = importlib.import_module("programs")

SERVICES = "/api/v1/namespaces/default/services"
SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
PORT = 8080
# The measured Service's ClusterIP, and the two backends between which its endpoint alternates.
FRONTEND = "10.96.0.100"
BACKENDS = ("198.51.100.2", "198.51.100.3")
WRITERS = 16
PROBE_INTERVAL = 0.001
# The idle time before each change, in seconds. It exceeds kube-proxy's `minSyncPeriod` of 1 s.
QUIET = 1.2
# No round starts after this many seconds, unless there are fewer than `MIN_ROUNDS`.
BUDGET, MIN_ROUNDS = 340, 5
MAX_RATIO = 0.25
# One certificate identifies both the API server and its administrator.
CA, CA_KEY, CERTIFICATE, KEY = (str(soak.RUN / it) for it in ("ca.crt", "ca.key", "admin.crt", "admin.key"))


def spawn(label: str, *command: str | Path) -> subprocess.Popen[bytes]:
    with (soak.RUN / f"{label}.log").open("w") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


class Api:
    """One connection to the API server, as its administrator."""

    def __init__(self) -> None:
        tls = ssl.create_default_context(cafile=CA)
        tls.load_cert_chain(CERTIFICATE, KEY)
        self.connection = http.client.HTTPSConnection(soak.GATEWAY, 6443, context=tls, timeout=60)

    def request(self, method: str, path: str, body: Json | None = None) -> bytes:
        encoded = json.dumps(body).encode() if body else None
        self.connection.request(method, path, encoded, {"Content-Type": "application/json"})
        response = self.connection.getresponse()
        content = response.read()
        if response.status >= 300:
            fail(f"{method} {path}: {response.status} {content.decode()[-300:]}")
        return content

    def add_service(self, name: str, cluster_ip: str, backends: list[str]) -> None:
        spec = {"clusterIP": cluster_ip, "ports": [{"port": PORT}]}
        self.request("POST", SERVICES, {"metadata": {"name": name}, "spec": spec})
        self.request("POST", SLICES, endpoint_slice(name, backends))


def endpoint_slice(name: str, backends: list[str]) -> Json:
    return {
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4",
        "ports": [{"port": PORT}],
        "endpoints": [{"addresses": [it], "conditions": {"ready": True}} for it in backends],
    }


def write_credentials() -> None:
    new = "openssl req -x509 -newkey rsa:2048 -nodes"
    sandbox.run(*f"{new} -subj /CN=ca -keyout {CA_KEY} -out {CA} -addext keyUsage=keyCertSign".split())
    new += f" -addext subjectAltName=IP:{soak.GATEWAY} -addext basicConstraints=CA:FALSE -CA {CA} -CAkey {CA_KEY}"
    sandbox.run(*f"{new} -subj /O=system:masters/CN=admin -keyout {KEY} -out {CERTIFICATE}".split())
    cluster = {"server": f"https://{soak.GATEWAY}:6443", "certificate-authority": CA}
    user = {"client-certificate": CERTIFICATE, "client-key": KEY}
    names = {"clusters": [{"name": "soak", "cluster": cluster}], "users": [{"name": "soak", "user": user}]}
    (soak.RUN / "kubeconfig").write_text(json.dumps(soak.KUBECONFIG | names))


def start_control_plane(paths: dict[str, Path]) -> None:
    """Starts etcd and kube-apiserver on the switch."""
    write_credentials()
    flags = (
        f"--etcd-servers=http://127.0.0.1:2379 --advertise-address={soak.GATEWAY} --client-ca-file={CA}"
        f" --tls-cert-file={CERTIFICATE} --tls-private-key-file={KEY} --service-cluster-ip-range=10.96.0.0/16"
        f" --service-account-key-file={KEY} --service-account-signing-key-file={KEY} --service-account-issuer=bench"
    )
    # Less garbage collection in these two shortens the creation of the Services.
    relaxed_gc = ("env", "GOGC=300")
    spawn("etcd", *relaxed_gc, paths["etcd"], f"--data-dir={soak.RUN}/etcd", "--unsafe-no-fsync")
    spawn("kube-apiserver", *relaxed_gc, paths["kube-apiserver"], *flags.split())
    for path in ("/readyz", "/api/v1/namespaces/default"):
        sandbox.wait_for("the API server", lambda path=path: Api().request("GET", path))


def add_services(count: int, endpoints: int) -> None:
    """Adds Services that receive no traffic."""

    def add_share(first: int) -> None:
        api = Api()
        for n in range(first, count, WRITERS):
            backends = [str(IPv4Address("100.64.0.1") + n * endpoints + it) for it in range(endpoints)]
            api.add_service(f"s{n}", str(IPv4Address("10.96.1.0") + n), backends)

    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(add_share, range(WRITERS)))


class System:
    """A node that routes between a client's and a server's network namespace, over plain veths.

    The client is not a pod, so socket load balancing does not apply to it.
    """

    process: subprocess.Popen[bytes]

    def __init__(self, name: str, number: int, api: Api) -> None:
        self.name, self.client, server = name, f"client-{number}", f"server-{number}"
        self.latencies: list[float] = []
        self.node = soak.Node(name.lower(), number, BINARIES)
        sandbox.run("mount", "--no-mtab", "-o", "remount,size=256m", self.node.disk)
        api.request("POST", "/api/v1/nodes", objects.node(self.node.name, self.node.ip, self.node.prefix))
        self.node.run("sysctl", "-w", "net.ipv4.ip_forward=1")
        links = [(self.client, "203.0.113.1", ("203.0.113.2",)), (server, "198.51.100.1", BACKENDS)]
        for namespace, gateway, addresses in links:
            soak.add_namespace(namespace)
            ip(self.node.name, f"link add {namespace} up type veth peer eth0 netns {namespace}")
            ip(self.node.name, f"address add {gateway}/24 dev {namespace}")
            ip(namespace, "link set eth0 up", *(f"address add {it}/24 dev eth0" for it in addresses))
            ip(namespace, f"route add default via {gateway}")
        self.listener = listen(server, PORT)
        self.listener.settimeout(1)

    def backend(self) -> str | None:
        """Returns the backend that a new connection to the Service reaches, or `None` if it fails."""
        with client_socket(self.client) as client:
            client.settimeout(0.5)
            if client.connect_ex((FRONTEND, PORT)) != 0:
                return None
            with self.listener.accept()[0] as connection:
                return str(connection.getsockname()[0])

    def await_backend(self, backend: str, timeout: float) -> None:
        deadline = time.monotonic() + timeout
        while self.backend() != backend:
            if self.process.poll() is not None:
                fail(f"{self.name} exited with {self.process.returncode}")
            if time.monotonic() > deadline:
                fail(f"{self.name} did not forward to {backend} within {timeout} s")
            time.sleep(PROBE_INTERVAL)

    def check_dnat(self) -> None:
        if not self.node.run("conntrack", "-L", "--dst-nat", "--orig-dst", FRONTEND):
            fail(f"netfilter did not DNAT the connections through {self.name}")


def start_kube_proxy(system: System, program: Path) -> None:
    configuration = {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": "nftables",
        "clientConnection": {"kubeconfig": str(soak.RUN / "kubeconfig")},
        "clusterCIDR": control.PODS[0],
        "hostnameOverride": system.node.name,
        # The conntrack table's size is global, so it stays as the machine has it.
        "conntrack": {"maxPerCore": 0},
    }
    path = soak.RUN / "kube-proxy.json"
    path.write_text(json.dumps(configuration))
    system.process = spawn("kube-proxy", *sandbox.inside(system.node.name, program, f"--config={path}"))


def measure_change(api: Api, system: System, other: System, backend: str) -> float:
    """Records the latency of one change in `system`. Returns the duration of the API write."""
    if not wait_until_idle([system.process.pid, other.process.pid], QUIET, 60):
        fail("the two systems did not become idle")
    # Both receive the change, and would compete for the cores.
    other.process.send_signal(signal.SIGSTOP)
    start = time.monotonic()
    api.request("PUT", f"{SLICES}/measured", endpoint_slice("measured", [backend]))
    written = time.monotonic()
    system.await_backend(backend, 60)
    system.latencies.append(time.monotonic() - start)
    other.process.send_signal(signal.SIGCONT)
    other.await_backend(backend, 60)
    return written - start


def print_row(name: str, seconds: list[float]) -> None:
    ordered = sorted(seconds)
    figures = (statistics.median(ordered), ordered[math.ceil(0.9 * len(ordered)) - 1], ordered[0], ordered[-1])
    print(f"{name:24}" + "".join(f"{1e3 * it:10.1f}" for it in figures))


def benchmark(arguments: argparse.Namespace, paths: dict[str, Path]) -> None:
    start = time.monotonic()

    def progress(step: str) -> None:
        print(f"{time.monotonic() - start:5.0f} s  {step}")

    print(f"Baseline: {sandbox.run(paths['kube-proxy'], '--version').strip()}, {sandbox.run('nft', '--version')}")
    start_control_plane(paths)
    progress("the API server is ready")
    add_services(arguments.services - 1, arguments.endpoints)
    api = Api()
    api.add_service("measured", FRONTEND, [BACKENDS[0]])
    progress(f"{arguments.services:,} Services exist, with {arguments.endpoints} endpoints each")
    viaduct, kube_proxy = System("Viaduct", 1, api), System("kube-proxy", 2, api)
    start_kube_proxy(kube_proxy, paths["kube-proxy"])
    viaduct.node.start_agent()
    viaduct.process = viaduct.node.agent
    for system in (viaduct, kube_proxy):
        system.await_backend(BACKENDS[0], 180)
        system.check_dnat()
        progress(f"{system.name} forwards")
    # The API server closes a connection that was idle for long.
    api = Api()
    api.request("GET", f"{SLICES}/measured")
    writes: list[float] = []
    for number in range(arguments.rounds):
        if number >= MIN_ROUNDS and time.monotonic() - start > BUDGET:
            break
        writes.append(measure_change(api, viaduct, kube_proxy, BACKENDS[1]))
        writes.append(measure_change(api, kube_proxy, viaduct, BACKENDS[0]))
    progress(f"{len(viaduct.latencies)} changes measured in each system")
    print("\nFrom the start of the API write until a new connection reaches the new backend by DNAT\n")
    print(f"{'ms':24}{'median':>10}{'p90':>10}{'min':>10}{'max':>10}")
    print_row(viaduct.name, viaduct.latencies)
    print_row(kube_proxy.name, kube_proxy.latencies)
    print_row("API write (part of both)", writes)
    ratio = statistics.median(viaduct.latencies) / statistics.median(kube_proxy.latencies)
    print(f"\nRatio of the medians: {ratio:.2f} (aim: at most {MAX_RATIO}, {verdict(ratio, MAX_RATIO)})")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="./dev bench endpoints", description=__doc__)
    parser.add_argument("--services", type=int, default=10_000, help="the number of Services (default: 10000)")
    parser.add_argument("--endpoints", type=int, default=2, help="endpoints per unchanged Service (default: 2)")
    parser.add_argument("--rounds", type=int, default=20, help="the most changes per system (default: 20)")
    options = parser.parse_args()
    try:
        built = programs.build({it: programs.RUNNING[it] for it in ("etcd", "kube-apiserver", "kube-proxy")})
    except machines.Failure as failure:
        sys.exit(str(failure))
    run_confined(lambda: benchmark(options, built))
