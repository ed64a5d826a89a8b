"""The upper bound of a tc datapath without encapsulation, and the cost of tracking connections in it."""

import os
from pathlib import Path
from typing import Literal

from harness import ip, sandbox, soak
from topology import MTU, Cluster, Node, run


class MinimalCluster(Cluster):
    """The links of a Viaduct cluster, with minimal.bpf.c in place of Viaduct's programs."""

    server_ip = "10.244.2.2"

    def __init__(self, name: str, tracking: Literal["NOTHING", "MAP", "KFUNCS"]) -> None:
        super().__init__(name, external=False)
        for node, pod in self.pods.items():
            # The program rewrites no header, so the underlay must accept the pod's MAC.
            peer = f"eth0 address {node.vtep_mac} mtu {MTU} netns {pod}"
            ip(node.name, f"link add pod up mtu {MTU} type veth peer {peer}", f"link set eth0 address {node.vtep_mac}")
            ip(pod, f"address add 10.244.{node.number}.2/16 dev eth0", "link set eth0 up")
            self.attach(node, tracking)

    @staticmethod
    def attach(node: Node, tracking: str) -> None:
        interfaces = {"POD": "pod", "UNDERLAY": "eth0"}
        flags = [f"-DTRACK_{tracking}", f"-I/usr/include/{os.uname().machine}-linux-gnu"]
        for role, interface in interfaces.items():
            flags.append(f"-D{role}_IFINDEX={run(node.name, 'ip', 'link', 'show', interface).split(':')[0]}")
        compiled, pinned = soak.RUN / f"{node.name}.o", f"/sys/fs/bpf/{node.name}"
        source = Path(__file__).with_name("minimal.bpf.c")
        sandbox.run("clang", "-O2", "-g", "-Wall", "-target", "bpf", *flags, "-c", source, "-o", compiled)
        sandbox.run("bpftool", "prog", "load", compiled, pinned)
        for interface in interfaces.values():
            run(node.name, "tc", "qdisc", "add", "dev", interface, "clsact")
            run(node.name, "tc", "filter", "add", "dev", interface, "ingress", "bpf", "direct-action", "pinned", pinned)
