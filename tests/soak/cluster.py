"""Builds the cluster: a switch with the API server, three nodes, and their pods and Services."""

import json
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

import api_server
import objects
from outside import AGENT_CONFIGURATION, Outside
from sandbox import Failure, inside, run, wait_for
from underlay import UnderlayCapture

RUN = Path("/run/soak")
GATEWAY = api_server.ADDRESS[0]
# The busy pod opens this many flows in about ten seconds.
MAX_FLOWS = 8192
KUBECONFIG = {
    "current-context": "soak",
    "contexts": [{"name": "soak", "context": {"cluster": "soak", "user": "soak"}}],
    "clusters": [{"name": "soak", "cluster": {"server": f"http://{GATEWAY}:{api_server.ADDRESS[1]}"}}],
    "users": [{"name": "soak", "user": {}}],
}
CONFIGURATION = """
node.name = "{name}"
underlay.interface = "eth0"
workers = {{ count = 1, max_pods = 16 }}
runtime.directory = "{disk}/run"
kubernetes = {{ kubeconfig = "{run}/kubeconfig", state = "{disk}/state", services = true, forwarding = "{forwarding}" }}
dns.upstreams = ["{gateway}"]
ingress.access_log = false

[[networks]]
name = "default"
vni = 1
cluster_prefixes = ["10.244.0.0/16"]
"""


def add_namespace(name):
    run("ip", "netns", "add", name)
    run(*inside(name, "ip", "link", "set", "lo", "up"))


class Node:
    """A network namespace with an agent, an ingress proxy and a small disk."""

    def __init__(self, name, number, binaries, forwarding="snat"):
        self.name, self.number, self.binaries = name, number, binaries
        self.ip, self.prefix = f"192.0.2.{number}", f"10.244.{number}.0/24"
        self.disk, self.config = RUN / name, RUN / f"{name}.toml"
        self.pods = {}
        self.disk.mkdir()
        run("mount", "--no-mtab", "-t", "tmpfs", "-o", "size=4m,mode=700", "tmpfs", self.disk)
        text = CONFIGURATION.format(name=name, disk=self.disk, run=RUN, gateway=GATEWAY, forwarding=forwarding)
        self.config.write_text(text)
        add_namespace(name)
        run(*f"ip link add to-{name} up master br0 type veth peer eth0 netns {name}".split())
        self.run("ip", "address", "add", f"{self.ip}/24", "dev", "eth0")
        self.link_up()

    def run(self, *command, **options):
        return run(*inside(self.name, *command), **options)

    def link_up(self):
        self.run("ip", "-batch", "-", input=f"link set eth0 up\nroute replace default via {GATEWAY}\n")

    def spawn(self, label, *arguments):
        command = inside(self.name, self.binaries / "viaduct", *arguments, "--config", self.config)
        with open(RUN / f"{label}-{self.name}.log", "a") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def start_agent(self):
        self.agent = self.spawn("agent", "run")

    def start_proxy(self):
        self.proxy = self.spawn("ingress", "ingress", "run")

    def table_writes(self):
        """Returns how often this node's agents have written the whole nftables table."""
        return (RUN / f"agent-{self.name}.log").read_bytes().count(b"wrote the nftables table")

    def query(self, subcommand):
        arguments = [subcommand, "-o", "json", "--directory", self.disk / "run", "--node", self.name]
        return json.loads(run(self.binaries / "viaduct", *arguments))

    def await_ready(self):
        def ready():
            return self.agent.poll() is not None or self.query("status")["ready"]

        wait_for(f"agent {self.name} to be ready", ready)
        if self.agent.poll() is not None:
            code = self.agent.returncode
            self.start_agent()  # Like the kubelet, so that the rest of the run measures something.
            raise Failure(f"agent {self.name} exited with {code}")

    def cni(self, command, pod_name):
        """Calls the CNI plugin as a container runtime does."""
        request = {"cniVersion": "1.1.0", "name": "soak", "type": "viaduct-cni"}
        request |= {"node": self.name, "directory": str(self.disk / "run")}
        environment = os.environ | {
            "CNI_COMMAND": command,
            "CNI_CONTAINERID": pod_name,
            "CNI_NETNS": f"/run/netns/{pod_name}",
            "CNI_IFNAME": "eth0",
            "CNI_ARGS": f"K8S_POD_NAMESPACE={objects.NAMESPACE};K8S_POD_NAME={pod_name}",
        }
        return self.run(self.binaries / "viaduct-cni", input=json.dumps(request), env=environment)


@dataclass
class Pod:
    name: str
    node: Node
    ip: str
    gateway_mac: str
    socket_lb: bool
    service_ip: str = ""


class Cluster:
    """Each node has five permanent pods, and node a also has `busy`.

    | Pod | Role |
    |---|---|
    | `client` | Sends the allowed traffic. On node c it uses DNAT, elsewhere socket load balancing |
    | `busy` | Opens more short flows than the flow table holds |
    | `crawler` | Reaches outside servers under a domain rule |
    | `intruder` | Sends the denied and spoofed traffic |
    | `web` | A server without a policy, behind a NodePort Service, a BGP load balancer and an Ingress |
    | `db` | A server that admits only clients, behind a ClusterIP Service |
    """

    def __init__(self, binaries, with_policy, encrypted=False, dsr=False):
        RUN.mkdir()
        (RUN / "kubeconfig").write_text(json.dumps(KUBECONFIG))
        run("ip", "link", "add", "br0", "up", "address", "02:00:00:00:00:fe", "type", "bridge")
        run("ip", "address", "add", f"{GATEWAY}/24", "dev", "br0")
        self.dsr = dsr
        self.api = api = api_server.ApiServer()
        self.nodes = [Node(name, number, binaries, "dsr" if dsr else "snat") for number, name in enumerate("abc", 1)]
        self.underlay = UnderlayCapture(self.nodes) if encrypted else None
        self.outside = Outside(self.nodes, RUN)
        for node in self.nodes:
            with node.config.open("a") as file:
                file.write(f"{AGENT_CONFIGURATION}[ebpf]\nmax_flows = {MAX_FLOWS}\n")
                if encrypted:
                    file.write(f'[encryption]\nstate = "{node.disk}/state"\n')
        for name in (objects.NAMESPACE, "kube-system"):
            api.put("namespaces", {"metadata": {"name": name, "labels": {"kubernetes.io/metadata.name": name}}})
        api.put("services", objects.dns_service())
        api.put("ingressclasses", objects.ingress_class())
        api.put("clusternetworkpolicies", objects.domain_policy())
        if with_policy:
            api.put("networkpolicies", objects.policy("db", {"app": "db"}))
        for node in self.nodes:
            api.put("nodes", objects.node(node.name, node.ip, node.prefix))
            node.start_agent()
        for node in self.nodes:
            node.await_ready()
            node.start_proxy()
            for app in ("client", "crawler", "intruder", "web", "db"):
                socket_lb = (node.name, app) != ("c", "client")
                node.pods[app] = self.add_pod(f"{app}-{node.name}", node, app, socket_lb)
            self.expose(node.pods["web"], f"10.96.1.{node.number}", 30000 + node.number)
            self.expose(node.pods["db"], f"10.96.2.{node.number}")
            api.put("ingresses", objects.ingress(node.pods["web"].name))
            api.put("endpointslices", objects.endpoint_slice(f"routed-{node.name}", node.pods["web"]))
            api.put("services", objects.load_balancer(f"routed-{node.name}", node.number, "Local"))
        self.busy = self.add_pod("busy", self.nodes[0], "client")
        self.outside.await_domain_rules()

    def pairs(self):
        """Returns each node with the next one."""
        return list(zip(self.nodes, self.nodes[1:] + self.nodes[:1], strict=True))

    def add_pod(self, name, node, app, socket_lb=True):
        """Adds a pod. Like the kubelet, it follows a failed ADD with DEL and retries."""

        def add():
            try:
                return json.loads(node.cni("ADD", name))
            except Failure:
                node.cni("DEL", name)
                raise

        add_namespace(name)
        self.api.put("pods", objects.pod(name, node.name, app, socket_lb))
        result = wait_for(f"CNI ADD of {name}", add)
        ip = result["ips"][0]["address"].split("/")[0]
        self.api.put("pods", objects.pod(name, node.name, app, socket_lb, ip))
        gateway_mac = next(it["mac"] for it in result["interfaces"] if not it.get("sandbox"))
        return Pod(name, node, ip, gateway_mac, socket_lb)

    def delete_pod(self, pod):
        wait_for(f"CNI DEL of {pod.name}", lambda: pod.node.cni("DEL", pod.name) is not None)
        self.api.delete("pods", pod.name)
        run("ip", "netns", "delete", pod.name)

    def expose(self, pod, ip, node_port=None):
        pod.service_ip = ip
        self.add_service(pod.name, ip, pod, node_port)

    def add_service(self, name, ip, backend, node_port=None):
        self.api.put("endpointslices", objects.endpoint_slice(name, backend))
        self.api.put("services", objects.service(name, ip, node_port))

    def delete_service(self, name):
        self.api.delete("services", name)
        self.api.delete("endpointslices", name)
