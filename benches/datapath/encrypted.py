"""Two nodes that encrypt with Viaduct's workers, and two that encrypt with wireguard-go."""

import base64
import json
import os
import shutil
import socket
import subprocess
import sys

from agents import ViaductCluster
from harness import ROOT, Json, fail, ip, sandbox, soak
from topology import KernelCluster, Node, run

MODULE = "golang.zx2c4.com/wireguard@v0.0.0-20261024220952-b3bc704ef0ee"
WIREGUARD_GO = ROOT / "target/bench/wireguard"
# The private and the public key of each node, from RFC 7748, section 6.1.
KEYS = {
    1: ("dwdtCnMYpX08FsFyUbJmRd9ML4frwJkqsXf7pR25LCo=", "hSDwCYkwp1R0i33ctD73Wg2/Og0mOBr066SpjqqbTmo="),
    2: ("XasIfmJKikt54X+Lg4AO5m87sSkmGLb9HC+LJ/+I4Os=", "3p7bfXt9wbTTW2HC7OQ1Nz+DQ8hbeGdNrfx+FG+IK08="),
}


def build_wireguard_go() -> None:
    if not shutil.which("go"):
        sys.exit("./dev bench: the encryption rows need Go; install it, or omit them with --rows '^(?!design|encr)'")
    subprocess.run(["go", "install", MODULE], env=os.environ | {"GOBIN": str(WIREGUARD_GO.parent)}, check=True)


class EncryptedCluster(ViaductCluster):
    """Two agents that require encryption."""

    def __init__(self, name: str) -> None:
        for number, (private, _) in KEYS.items():
            path = soak.RUN / f"{name}-{number}.wireguard"
            path.touch(0o600)
            path.write_text(private)
        super().__init__(name, settings=f'encryption.state = "{soak.RUN}"')

    def node_object(self, node: Node) -> Json:
        result = super().node_object(node)
        annotations = result["metadata"]["annotations"]
        vtep = json.loads(annotations["viaduct/vtep"]) | {"wireguard_key": KEYS[node.number][1]}
        annotations["viaduct/vtep"] = json.dumps(vtep)
        return result

    def verify(self) -> None:
        super().verify()
        if not self.status(self.nodes[0])["encryption"]["packets"]["encrypted"]:
            fail(f"the workers of {self.name} have encrypted nothing")


class WireguardGoCluster(KernelCluster):
    """Routes the pods through wireguard-go, without VXLAN."""

    pod_mtu = 1420

    @staticmethod
    def add_overlay(node: Node, peer: Node) -> None:
        run(node.name, "sysctl", "-qw", "net.ipv4.ip_forward=1")
        device = f"wg{node.number}"
        command = sandbox.inside(node.name, WIREGUARD_GO, "--foreground", device)
        subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        private, public = (base64.b64decode(it).hex() for it in (KEYS[node.number][0], KEYS[peer.number][1]))
        request = (
            f"set=1\nprivate_key={private}\nlisten_port=51820\n"
            f"public_key={public}\nendpoint={peer.ip}:51820\nallowed_ip={peer.overlay_ip}/24\n\n"
        )

        def configure() -> bool:
            with socket.socket(socket.AF_UNIX) as control:
                control.connect(f"/run/wireguard/{device}.sock")
                control.sendall(request.encode())
                return control.recv(64).startswith(b"errno=0\n")

        sandbox.wait_for(f"wireguard-go on {node.name}", configure)
        ip(node.name, f"link set {device} up", f"route add {peer.overlay_ip}/24 dev {device}")
