"""A whole cluster: nodes that kubeadm sets up, and the machine `control`, which connects them."""

import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import images
import kubeadm
import programs
from control import Control
from machines import Failure, end_machines, first_processes, wait_for
from nodes import Node

# Each cluster has a folder here, named after it.
CLUSTERS = Path(__file__).resolve().parents[2] / "target" / "cluster"


class AlreadyUp(Failure):
    """Another command's cluster has this name, and must be left alone."""


class Cluster:
    """The cluster of this name."""

    def __init__(self, name):
        self.folder = CLUSTERS / name
        self.control = Control(self.folder)
        self.nodes = []
        self.network = None
        self.proxy = None
        self.dns = None
        self.settings = []
        self.gossip = False
        self.all_features = False
        self.af_xdp = False
        self.memif_namespaces = []
        # Further values of the Helm chart.
        self.values = {}
        # The `viaduct.Version` that Helm installs instead of this checkout.
        self.release = None
        self.images = None

    def up(self, nodes, network, proxy, dns="coredns", gossip=False, settings=()):
        """Starts it with so many nodes, a network (a module with `start`), and what carries connections to services: kube-proxy
        in a mode, or `viaduct`. `dns`, who answers for the cluster's names: `coredns` or `viaduct`. `gossip`: whether Viaduct's nodes
        gossip beside the API server. `settings`: of Viaduct's configuration, as `table.key=value`. It ends with this process until `stay` is called."""
        self.proxy, self.dns, self.gossip, self.settings = proxy, dns, gossip, settings
        self.network = network
        if first_processes(self.folder):
            raise AlreadyUp(f"cluster {self.folder.name} is up already; ./dev cluster down ends it")
        built = programs.build(programs.RUNNING)
        self.images = [kubeadm.archive(built, kubeadm.ADDONS), images.archive()]
        control_plane = kubeadm.archive(built, kubeadm.CONTROL_PLANE)
        network.prepare()
        self.down()  # What an interrupted one may have left.
        (self.folder / "bin").mkdir(parents=True)
        for name, path in built.items():
            (self.folder / "bin" / name).symlink_to(path)
        self.nodes = [Node(self.folder, number + 1) for number in range(nodes)]
        began = time.monotonic()

        def tell(what):
            print(f"{time.monotonic() - began:5.1f} s  {what}", flush=True)

        self.control.start()
        for node in self.nodes:
            self._boot(node)
        tell("machines run; starting kubeadm init")
        first, *workers = self.nodes
        first.import_images(control_plane)
        with ThreadPoolExecutor() as beside:
            # kubeadm spends much of its time waiting.
            jobs = [beside.submit(self._import_images, node) for node in self.nodes]
            if hasattr(network, "build_image"):
                jobs.append(beside.submit(network.build_image, self))
            kubeadm.init(self, built)
            tell("the control plane runs; starting kubeadm join")
            list(beside.map(lambda node: kubeadm.join(self, node), workers))
            for job in jobs:
                job.result()
        for node in self.nodes:
            self._await_pod_cidrs(node)
        tell("nodes have their pod CIDRs; starting the network")
        network.start(self)
        self.control.kubectl("wait", "--for=condition=Ready", "nodes", "--all", "--timeout=120s")
        if self.proxy != "viaduct":
            self.control.kubectl("-n", "kube-system", "rollout", "status", "daemonset", "kube-proxy", "--timeout=120s")
        self.await_dns()
        tell("ready")

    def await_dns(self):
        """Waits for CoreDNS, if the cluster has it."""
        if self.dns == "coredns":
            self.control.kubectl("-n", "kube-system", "rollout", "status", "deployment", "coredns", "--timeout=180s")

    def join(self, number):
        """Starts one more node, of this number, and returns it when it is ready. Its image of the network is in the cluster's folder."""
        node = Node(self.folder, number)
        # It may have been there before, and is new all the same.
        shutil.rmtree(node.folder, ignore_errors=True)
        self._boot(node)
        self._import_images(node)
        node.import_images(self.folder / "deploy" / "image.tar")
        kubeadm.join(self, node)
        self._await_pod_cidrs(node)
        self.nodes.append(node)
        self.control.kubectl("wait", "--for=condition=Ready", f"node/{node.name}", "--timeout=120s")
        return node

    def leave(self, node):
        """Ends a node, and has the cluster forget it."""
        end_machines(self.folder, node.name)
        self.nodes.remove(node)
        self.control.kubectl("delete", "node", node.name)

    def _boot(self, node):
        node.connect(self.control)
        node.install()
        node.start_containerd()
        node.start_kubelet()

    def _import_images(self, node):
        for archive in self.images:
            node.import_images(archive)

    def _await_pod_cidrs(self, node):
        query = ("get", "node", node.name, "--ignore-not-found", "--output=jsonpath={.spec.podCIDRs}")
        said = wait_for(f"the pod CIDRs of {node.name}", lambda: self.control.kubectl(*query), log=node.log("kubelet"))
        node.pods = json.loads(said)

    def stay(self):
        """From now on it outlives this process."""
        for machine in (self.control, *self.nodes):
            machine.stay()

    def down(self):
        """Ends it, and removes all that it was."""
        end_machines(self.folder)
        if self.folder.exists():
            # Somebody else may be at it, too.
            shutil.rmtree(self.folder, ignore_errors=True)
