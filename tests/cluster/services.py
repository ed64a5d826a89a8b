"""./dev bench services: connections from a pod to another node's, directly and by a service's address, and from outside by a node port,
with Viaduct alone, and with flannel's VXLAN and kube-proxy. The clusters run beside each other, and are measured in turn."""

import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

import flannel
import images
import viaduct
from cluster import Cluster
from machines import Failure, wait_for

MANY = Path(__file__).with_name("many.py")
PROGRAM = viaduct.built() / "viaduct-connections"
SYSTEMS = {
    "flannel and kube-proxy": (flannel, "nftables", []),
    "viaduct": (viaduct, "viaduct", []),
    "viaduct with dsr": (viaduct, "viaduct", ['kubernetes.forwarding="dsr"']),
}
# Of the servers for connections, and for bulk.
PORT, BULK = 7100, 5201
NODE_PORT, NODE_BULK = 30100, 30201
PLACES = ("pod", "service", "node port")
OBJECTS = """apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  nodeName: node-1
  terminationGracePeriodSeconds: 0
  containers: [{name: pause, image: "@IMAGE@", args: [pause]}]
---
apiVersion: v1
kind: Pod
metadata: {name: server, labels: {app: server}}
spec:
  nodeName: node-2
  terminationGracePeriodSeconds: 0
  containers: [{name: pause, image: "@IMAGE@", args: [pause]}]
---
apiVersion: v1
kind: Service
metadata: {name: server}
spec:
  type: NodePort
  selector: {app: server}
  ports:
  - {name: short, port: 80, targetPort: 7100, nodePort: 30100}
  - {name: bulk, port: 5201, nodePort: 30201}
  - {name: small, protocol: UDP, port: 5201, nodePort: 30201}
"""


class Pair:
    """A client and a server on two nodes of a cluster."""

    def __init__(self, cluster):
        self.cluster = cluster
        kubectl = cluster.control.kubectl
        kubectl("apply", "-f", "-", input=OBJECTS.replace("@IMAGE@", images.latest("agnhost")))
        kubectl("wait", "--for=condition=Ready", "pod", "client", "server", "--timeout=120s")
        client, server = (self._address("pod", name, "{.status.podIP}") for name in ("client", "server"))
        service = self._address("service", "server", "{.spec.clusterIP}")
        here, there = cluster.nodes[:2]
        inside, outside = (here, self._namespace(here, client)), (cluster.control, [])
        # Who asks, and where: for connections, and for bulk.
        self.places = {
            "pod": (*inside, f"{server}:{PORT}", (server, BULK)),
            "service": (*inside, f"{service}:80", (service, BULK)),
            "node port": (*outside, f"{here.addresses[0]}:{NODE_PORT}", (here.addresses[0], NODE_BULK)),
        }
        there.daemon("connections", *self._namespace(there, server), PROGRAM, "serve", PORT)
        there.daemon("bulk", *self._namespace(there, server), "iperf3", "--server", "--port", BULK)
        # A client has 64,000 ports, and uses them again after a second.
        for machine, enter in (inside, outside):
            for setting in ("net.ipv4.tcp_tw_reuse=1", "net.ipv4.ip_local_port_range=1024 65535"):
                machine.run(*enter, "sysctl", "-qw", setting)
        for place in self.places:
            wait_for(place, lambda p=place: self.measure(p, 0.1))

    def _address(self, kind, name, path):
        return self.cluster.control.kubectl("get", kind, name, f"--output=jsonpath={path}")

    @staticmethod
    def _namespace(node, address):
        """What runs a command in the pod of a node that has an address."""
        for entry in json.loads(node.run("ip", "-json", "netns", "list")):
            inside = ["ip", "netns", "exec", entry["name"]]
            if f" {address}/" in node.run(*inside, "ip", "address"):
                return inside
        raise Failure(f"no pod of {node.name} has {address}")

    def measure(self, place, seconds):
        """Connections a second, and how long one takes: median and 99th percentile, in microseconds; none: they fail."""
        machine, enter, target, _ = self.places[place]
        try:
            return [float(word) for word in machine.run(*enter, PROGRAM, "open", target, "--seconds", seconds).split()]
        except Failure as failure:
            if seconds >= 1:
                raise
            return print(failure, file=sys.stderr) if "No such file" in str(failure) else None

    def bulk(self, place, seconds, *options):
        """What the receiving end of one TCP connection gets, in bits a second."""
        machine, enter, _, (address, port) = self.places[place]
        command = ["iperf3", "--json", "--client", address, "--port", port, "--time", seconds, *options]
        return json.loads(machine.run(*enter, *command))["end"]["sum_received"]["bits_per_second"]

    def small(self, place, seconds):
        """Packets of 64 bytes that arrive a second, all of one UDP flow, and how long all processors are busy for each, in microseconds."""
        machine, enter, _, (address, port) = self.places[place]
        command = ["iperf3", "--json", "--client", address, "--port", port, "--time", seconds]
        # 64 bytes are 14 of Ethernet, 20 of IPv4, 8 of UDP and the rest.
        command += ["--udp", "--bitrate", 0, "--length", 22]
        before = busy()
        end = json.loads(machine.run(*enter, *command))["end"]["sum"]
        arrived = end["packets"] - end["lost_packets"]
        return arrived / end["seconds"], (busy() - before) * 1e6 / arrived


def busy():
    """How long the machine's processors have been busy, in seconds: all but the time that they were idle or waited for disks."""
    user, nice, system, _, _, *interrupts = map(int, Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:8])
    return sum((user, nice, system, *interrupts)) / os.sysconf("SC_CLK_TCK")


def measure(name, nodes, services, rounds):
    """Starts both clusters, measures, and says the medians."""
    viaduct.prepare()
    clusters = {system: Cluster(f"{name}-{number}") for number, system in enumerate(SYSTEMS)}
    try:
        for system, cluster in clusters.items():
            network, proxy, settings = SYSTEMS[system]
            cluster.up(nodes, network, proxy, settings=settings)
            if services:
                began = time.monotonic()
                cluster.control.run(sys.executable, MANY, cluster.folder / "keys", "services", services)
                print(f"{services} services made in {time.monotonic() - began:.0f} s", flush=True)
        pairs = {system: Pair(cluster) for system, cluster in clusters.items()}
        found = {(system, place): [] for system in pairs for place in PLACES}
        for _ in range(rounds):
            for (system, place), all_rounds in found.items():
                pair = pairs[system]
                bulk = (pair.bulk(place, 2, *options) / 1e9 for options in ((), ("--reverse",)))
                all_rounds.append([*pair.measure(place, 2), *bulk, *pair.small(place, 2)])
        print("connections a second, median and 99th percentile of one in microseconds; bulk to and from the server in Gbit/s;")
        print("packets of 64 bytes a second, and microseconds of processor time for each:")
        for (system, place), all_rounds in found.items():
            rate, half, most, to, back, small, cost = (statistics.median(column) for column in zip(*all_rounds, strict=True))
            print(
                f"{system:>22}, to a {place:9}  {rate:7.0f} {half:6.0f} {most:6.0f}  {to:6.2f} {back:6.2f}  {small:7.0f} {cost:6.2f}"
            )
    finally:
        for cluster in clusters.values():
            cluster.down()
