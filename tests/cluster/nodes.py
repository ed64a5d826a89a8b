"""Nodes: machines with containerd and the files of kubeadm's packages. There is no systemd, so this module starts the daemons."""

import os
import subprocess
from pathlib import Path

from control import ADDRESSES
from images import PAUSE
from machines import Machine, end_machines, wait_for

# Where containerd looks for the network and its plugins, in each node.
NETWORKS = Path("/etc/cni/net.d")
PLUGINS = Path("/opt/cni/bin")
DEBIANS_PLUGINS = Path("/usr/lib/cni")

CONTAINERD = """version = 2
root = "{root}"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{pause}"
  # To lower it takes a privilege that not every machine gives.
  restrict_oom_score_adj = true
"""
# The command of kubelet.service with kubeadm's drop-in. systemd retries it until kubeadm has written these files.
KUBELET = """cd /var/lib/kubelet
until [ -s config.yaml ] && [ -s kubeadm-flags.env ]; do sleep 0.2; done
. ./kubeadm-flags.env
exec kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf --kubeconfig=/etc/kubernetes/kubelet.conf \\
    --config=/var/lib/kubelet/config.yaml $KUBELET_KUBEADM_ARGS "$@"
"""


class Node(Machine):
    """The node of this number, from 1."""

    def __init__(self, cluster, number):
        super().__init__(cluster, f"node-{number}")
        self.addresses = (f"10.90.0.{number}", f"fd00:90::{number}")
        self.mac = "02:" + os.urandom(5).hex(":")

    def connect(self, control):
        """Starts the machine, with eth0 at the switch."""
        self.start()
        # The kernel removes the link of an earlier boot only after a while.
        control.succeeds("ip", "link", "delete", self.name)
        ends = [self.name, "type", "veth", "peer", "name", "eth0", "address", self.mac, "netns", str(self.pid())]
        subprocess.run(["nsenter", f"--target={control.pid()}", "--net", "ip", "link", "add", *ends], check=True)
        control.run("ip", "link", "set", self.name, "master", "switch", "up")
        self.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
        self.run("ip", "link", "set", "eth0", "up")
        self.set_addresses(self.addresses)

    def set_addresses(self, addresses):
        """Gives eth0 these addresses in the place of those that it has."""
        self.addresses = addresses
        self.run("ip", "address", "flush", "dev", "eth0", "scope", "global")
        for address, length in zip(addresses, ("24", "64")):
            self.run("ip", "address", "add", f"{address}/{length}", "dev", "eth0", "nodad")
        for gateway in ADDRESSES if addresses else ():
            self.run("ip", "route", "replace", "default", "via", gateway)

    def install(self):
        """Installs and configures what kubeadm needs on a new machine."""
        # The host's own runtimes and clusters are not this machine's.
        kubernetes = ("/etc/kubernetes", "/var/lib/kubelet", "/var/lib/etcd")
        self.run("rm", "-rf", NETWORKS, PLUGINS, *kubernetes, "/etc/resolv.conf", "/etc/machine-id")
        self.run("mkdir", "-p", NETWORKS, PLUGINS, "/etc/kubernetes/manifests", "/var/lib/kubelet")
        self.run("ln", "-sf", *map(self.program, ("kubeadm", "kubelet", "kubectl")), "/usr/local/bin")
        # kubeadm's package depends on kubernetes-cni, which has the standard plugins.
        self.run("ln", "-s", *DEBIANS_PLUGINS.iterdir(), PLUGINS)
        self.write("/etc/resolv.conf", f"nameserver {ADDRESSES[0]}\n")
        self.write("/etc/machine-id", os.urandom(16).hex() + "\n")
        # What it unpacks lies below: layers cannot be stacked on this machine's /var, which is one itself.
        self.write("/etc/containerd/config.toml", CONTAINERD.format(root=self.folder / "containerd", pause=PAUSE))

    def start_containerd(self):
        """Starts the container runtime, and waits for it: the kubelet exits without one."""
        self.daemon("containerd", "containerd")
        wait_for(f"containerd of {self.name}", lambda: self.succeeds("ctr", "version"), log=self.log("containerd"))

    def start_kubelet(self):
        """Starts the kubelet, as soon as kubeadm has configured it. A dual-stack node needs --node-ip."""
        self.daemon("kubelet", "sh", "-c", KUBELET, "sh", f"--node-ip={','.join(self.addresses)}")

    def reboot(self, control):
        """Kills the machine, and boots it with new namespaces, /run and bpffs. Only its files remain."""
        end_machines(self.cluster, self.name)
        self.connect(control)
        self.start_containerd()
        self.start_kubelet()

    def router(self):
        """The process of Viaduct's router. Its ingress is the same program."""
        return self.run("pgrep", "--oldest", "--full", "^/usr/bin/viaduct run").strip()

    def import_images(self, archive):
        """Gives containerd the images of an archive."""
        self.run("ctr", "-n", "k8s.io", "images", "import", archive)
