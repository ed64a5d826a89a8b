#!/usr/bin/env python3
"""Records the stored formats of a release in tests/compat/REVISION. See ../README.md.

usage: record.py REVISION DIRECTORY_WITH_ITS_BINARIES
"""

import json
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import yaml

sys.path.append(str(Path(__file__).resolve().parents[2] / "common"))
from mock_api import Json, MockApi

HERE = Path(__file__).resolve().parent
ROOT = Path("/run/compat")
OUT = Path("/run/recorded")
BOOT_ID = "00000000-0000-4000-8000-000000000001\n"
# Released addresses expire by CLOCK_BOOTTIME. No machine that runs the tests is up for 31 years.
UPTIME = "1000000000"
IPV4 = b"\x08\x00"
KUBECONFIG = """apiVersion: v1
kind: Config
current-context: compat
clusters: [{name: compat, cluster: {server: "http://192.0.2.100:6443"}}]
users: [{name: compat, user: {}}]
contexts: [{name: compat, context: {cluster: compat, user: compat}}]
"""
QUERIES = {
    "node-a": [
        "interfaces", "routes", "peers", "services", "key list",
        "policy why tools/shell shop/web-1 8080", "policy why tools/shell shop/web-1 22",
        "policy why 198.51.100.200 shop/web-1 9050/udp", "policy why shop/web-1 203.0.113.9 53/udp",
    ],
    "node-b": ["interfaces", "routes", "peers", "key list", "policy why 10.244.3.2 10.244.64.2 80"],
    "node-e": ["routes"],
    "node-g": ["routes", "peers", "services", "policy why 10.244.8.2 10.244.7.2 80"],
    "node-i": [
        "policy why shop/app 203.0.113.77 443/udp", "policy why shop/app 203.0.113.78 443/udp",
        "policy why 198.51.100.7 shop/app 8080", "policy why 198.51.100.7 shop/app 22",
    ],
}


def run(words: str, **options: Any) -> str:
    return str(subprocess.check_output(words.split(), text=True, **options))


def write(path: Path, content: str | bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)


def save_json(name: str, value: object) -> None:
    write(OUT / name, json.dumps(value, indent=1) + "\n")


def save_file(directory: str, file: Path) -> None:
    """Copies a text file as it is, and a binary file as NAME.hex."""
    content = file.read_bytes()
    if content.isascii():
        write(OUT / directory / file.name, content)
    else:
        write(OUT / directory / f"{file.name}.hex", content.hex("\n", -48) + "\n")


def wait_for(what: str, ready: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not ready():
        if time.monotonic() > deadline:
            sys.exit(f"timed out: {what}")
        time.sleep(0.5)


class Node:
    """A network namespace on the bridge, and its agent."""

    def __init__(self, n: int, config: str, cluster_key: str) -> None:
        self.name = f"node-{'abcdefghi'[n - 1]}"
        self.directory = ROOT / self.name
        self.config = self.directory / "viaduct.toml"
        self.inside = f"nsenter --net=/run/netns/{self.name}"
        write(self.config, config.replace("@NAME@", self.name).replace("@N@", str(n)))
        write(self.directory / "cluster.key", cluster_key)
        run(f"ip netns add {self.name}")
        run(f"ip link add u{n} master br0 up type veth peer eth0 address 02:00:00:00:00:0{n} netns {self.name}")
        for words in ["link set lo up", f"address add 192.0.2.{n}/24 dev eth0",
                      f"address add fd00:99::{n}/64 dev eth0 nodad", "link set eth0 up"]:
            run(f"{self.inside} ip {words}")

    def start(self) -> None:
        self.agent = subprocess.Popen(f"{self.inside} viaduct run --config {self.config}".split())
        status = f"viaduct status --alive --directory {self.directory}".split()
        wait_for(self.name, lambda: not subprocess.run(status, capture_output=True, check=False).returncode)

    def stop(self) -> None:
        self.agent.terminate()
        self.agent.wait()

    def command(self, words: str, **options: Any) -> str:
        return run(f"viaduct {words} --node {self.name} --directory {self.directory}", **options)

    def query(self, words: str) -> Any:
        try:
            return json.loads(self.command(f"{words} -o json"))
        except subprocess.CalledProcessError as error:
            # `policy why` exits with 1 for a denied connection.
            return json.loads(error.output)

    def add_veth(self, name: str) -> None:
        run(f"ip netns add {name}")
        run(f"{self.inside} ip link add veth-{name} mtu 1450 up type veth peer name eth0 mtu 1450 netns {name}")
        run(f"ip -n {name} link set eth0 up")

    def add_port(self, name: str, options: str) -> None:
        self.add_veth(name)
        self.command(f"pod add --interface veth-{name} {options}")

    def peers(self) -> dict[str, str]:
        return {it["node"]: it["state"] for it in self.query("peers")["peers"]}

    def save(self) -> None:
        """Copies every file, so that a new format shows up as a fixture without a test."""
        save_json(f"{self.name}/reports.json", {it: self.query(it) for it in QUERIES[self.name]})
        for file in self.directory.rglob("*"):
            if file.is_file() and file.suffix != ".lock":
                save_file(str(file.parent.relative_to(ROOT)), file)


def call_plugin(node: Node, name: str, environment: dict[str, str], config: dict[str, Any]) -> Any:
    """Runs the plugin as a runtime does, and records its exchange with the agent."""
    path = node.directory / f"{node.name}.sock"
    moved = path.rename(path.with_suffix(".moved"))
    with socket.socket(socket.AF_UNIX) as proxy, socket.socket(socket.AF_UNIX) as agent:
        proxy.bind(str(path))
        proxy.listen()
        proxy.settimeout(30)
        command = [*node.inside.split(), "viaduct-cni"]
        variables = environment | {"PATH": os.environ["PATH"]}
        write(ROOT / "stdin", json.dumps(config))
        with (ROOT / "stdin").open() as stdin:
            plugin = subprocess.Popen(command, env=variables, stdin=stdin, stdout=subprocess.PIPE)
        client, _ = proxy.accept()
        request, descriptors, _, _ = socket.recv_fds(client, 1 << 16, 1)
        agent.connect(str(moved))
        socket.send_fds(agent, [request], descriptors)
        reply = agent.makefile().readline()
        client.sendall(reply.encode())
        output = plugin.communicate()[0]
    moved.rename(path)
    result = json.loads(output or "null")
    save_json(f"cni/call-{name}.json", {
        "environment": environment, "stdin": config, "request": request.decode(),
        "descriptors": len(descriptors), "reply": reply, "stdout": result, "exit_code": plugin.returncode,
    })
    return result


def record_cni(node: Node) -> None:
    node.command(f"install-cni --bin-dir {ROOT}/bin --conf-dir {ROOT}/net.d")
    (file,) = (ROOT / "net.d").iterdir()
    save_file("cni", file)
    conflist = json.loads(file.read_text())
    config = conflist["plugins"][0] | {key: conflist[key] for key in ["cniVersion", "name"]}

    def call(name: str, container: str, arguments: str, more: dict[str, Any]) -> Any:
        if not Path(f"/run/netns/{container}").exists():
            run(f"ip netns add {container}")
        environment = {
            "CNI_COMMAND": name.split("-")[1].upper(), "CNI_CONTAINERID": container, "CNI_IFNAME": "eth0",
            "CNI_NETNS": f"/run/netns/{container}", "CNI_ARGS": arguments, "CNI_PATH": "/opt/cni/bin",
        }
        return call_plugin(node, name, environment, config | more)

    pod = "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=web-1;K8S_POD_UID=00000000-0000-4000-8000-0000000000a1"
    web = {
        "args": {"cni": {"labels": [{"key": "app", "value": "web"}]}},
        "runtimeConfig": {
            "ips": ["10.244.1.10/24", "fd00:10:244:1::10/64"],
            "mac": "02:00:00:00:0a:10",
            "bandwidth": {"IngressRate": 20000000, "IngressBurst": 2000000,
                          "EgressRate": 10000000, "EgressBurst": 1000000},
            "portMappings": [{"HostPort": 8080, "ContainerPort": 80, "Protocol": "tcp", "HostIP": ""},
                             {"hostPort": 5353, "containerPort": 53, "protocol": "udp", "hostIP": "192.0.2.1"}],
        },
    }
    result = call("1-add-pod", "web", pod, web)
    call("2-check", "web", pod, web | {"prevResult": result})
    call("3-add-named", "backup", "IgnoreUnknown=1;K8S_POD_NAME=backup", {"network": "storage", "mtu": 1400})
    call("4-add-plain", "job", "", {})
    call("5-add-refused", "typo", "", {"network": "unknown"})
    call("6-del", "job", "", {})
    valid = [{"containerID": it, "ifname": "eth0"} for it in ["web", "backup"]]
    call("7-gc", "web", "", {"cniVersion": "1.1.0", "cni.dev/valid-attachments": valid})
    call("8-status", "web", "", {"cniVersion": "1.1.0", "network": "storage"})


def received_frames() -> Iterator[bytes]:
    """Yields the Ethernet frames that enter the bridge."""
    frames = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
    while True:
        frame, (interface, _, kind, *_) = frames.recvfrom(2048)
        if interface != "br0" and kind != socket.PACKET_OUTGOING:
            yield frame


def capture_gossip(lines: list[str], node: str) -> None:
    """Appends `SOURCE DESTINATION PAYLOAD` for gossip datagrams.

    Keeps all that go to the address `node`, and of the others the first of each length from each sender.
    """
    seen = set()
    for packet in (it[14:] for it in received_frames() if it[12:14] == IPV4):
        if packet[9] == socket.IPPROTO_UDP and int.from_bytes(packet[22:24]) == 7950:
            source, destination = socket.inet_ntoa(packet[12:16]), socket.inet_ntoa(packet[16:20])
            if destination == node or (source, len(packet)) not in seen:
                seen.add((source, len(packet)))
                lines.append(f"{source} {destination} {packet[28:].hex()}\n")


def capture_probes(frames: dict[str, str]) -> None:
    """Keeps the first native-routing probe of each family, sender and kind."""
    for frame in received_frames():
        family, udp = ("ipv4", frame[34:]) if frame[12:14] == IPV4 else ("ipv6", frame[54:])
        kind = {(61000, 9): "probe", (9, 61000): "response"}.get((int.from_bytes(udp[:2]), int.from_bytes(udp[2:4])))
        if kind:
            frames.setdefault(f"{family} {kind} from {frame[11]}", frame.hex())


def make_nodes() -> list[Node]:
    authority = ROOT / "authority.key"
    public = run(f"viaduct ca new {authority}").strip()
    key = run("viaduct key new")
    nodes = [Node(1, (HERE / "node-a.toml").read_text().replace("@AUTHORITY@", public), key)]
    write(nodes[0].directory / "kubeconfig", KUBECONFIG)
    # node-c has more prefixes than fit one datagram.
    many = [f"fd00:10:244:3::{it:x}:0/112" for it in range(1, 46)]
    for n, prefixes in [(2, ["10.244.64.0/18", "fd00:10:244:2::/64"]), (3, ["10.244.3.0/24", *many]),
                        (4, ["10.244.4.0/24"])]:
        nodes.append(Node(n, (HERE / "peer.toml").read_text().replace("@PREFIXES@", json.dumps(prefixes)), key))
        shutil.copy(authority, nodes[-1].directory)

    identity = run(f"viaduct identity --config {nodes[0].config}").strip()
    limits = ("--prefix 10.244.1.0/24 --prefix fd00:10:244:1::/64 --prefix 10.245.1.0/24 "
              "--address 192.0.2.1 --address fd00:99::1")
    certificate = run(f"viaduct ca sign --key {authority} --cluster compat {limits} {identity}")
    write(nodes[0].directory / "node-a.cert", certificate)
    save_json("identities.json", {
        "authority": public,
        "nodes": dict(run(f"viaduct identity --config {it.config}").split() for it in nodes),
    })
    return nodes


class ApiServer(MockApi):
    paths: tuple[str, ...] = ()

    def load(self, lists: dict[str, list[Json]]) -> None:
        """Replaces the objects at each path."""
        self.paths += tuple(lists)
        for path, items in lists.items():
            self.objects[self.locate(path)[0]] = {it["metadata"]["name"]: it for it in items}

    def items(self, resource: str, query: Json) -> Json:
        """Ignores selectors, so that every object is recorded."""
        return super().items(resource, {})

    def patch(self, resource: str, name: str, patch: Json) -> Json:
        """Accepts every write, and applies the annotations of a Node that has none."""
        if resource == "nodes" and "annotations" not in self.objects[resource][name]["metadata"]:
            return super().patch(resource, name, {"metadata": patch.get("metadata", {})})
        return self.objects[resource].get(name, patch)


def record_state(api: ApiServer) -> None:
    datagrams: list[str] = []
    threading.Thread(target=capture_gossip, args=[datagrams, "192.0.2.1"], daemon=True).start()
    api.load(yaml.safe_load((HERE / "objects.yaml").read_text()))
    a, b, c, d = nodes = make_nodes()
    for node in nodes:
        node.start()
    wait_for("gossip", lambda: all(len(it.peers()) == len(nodes) for it in [a, b]))
    d.command("leave")
    d.stop()
    second_key = run("viaduct key new")
    for node in [a, b, c]:
        node.command("key add -", input=second_key)
    b.command(f"key use {b.query('key list')['keys'][1]['id']}")

    a.add_port("moved", "--network storage --address 10.245.2.7 --moved")
    a.command("route add 10.244.7.0/24 --network default --vtep 192.0.2.7 --peer node-g --address fd00:99::7")
    a.command("route add 10.245.8.0/24 --network storage --vtep fd00:99::8 --vtep-mac 02:00:00:00:01:08")
    b.add_port("cache", "--network default --name cache --address 10.244.64.2 --address fd00:10:244:2::2 "
               "--mac 02:00:00:00:0b:02 --attach xsk --namespace shop --label app=cache --label tier=backend "
               "--egress-rate 3000000 --egress-burst 300000 --ingress-rate 4000000 --ingress-burst 400000")
    c.add_port("client", "--network default --address 10.244.3.2 --namespace tools --label app=client")
    record_cni(a)

    # A change after the first write is appended to `.cluster`.
    cluster = a.directory / "node-a.cluster"
    wait_for("the cluster file", cluster.exists)
    api.delete("pods", "deleted")
    wait_for("the deletion", lambda: cluster.read_text().count('"deleted"') == 2)
    time.sleep(5)  # `.records` is written 2 seconds after a change.
    a.save()
    b.save()
    write(OUT / "gossip/datagrams.txt", "".join(datagrams))
    for node in [a, b, c]:
        node.stop()


def record_native_routing(api: ApiServer) -> None:
    """Records `.cidrs`, the Node annotation and the probes, on node-e and its peer node-f."""
    probes: dict[str, str] = {}
    threading.Thread(target=capture_probes, args=[probes], daemon=True).start()
    kubeadm = "networking: {podSubnet: '10.244.0.0/16,fd00:10:244::/48'}"
    api.objects["configmaps"]["kubeadm-config"] = {"data": {"ClusterConfiguration": kubeadm}}
    api.load({"/api/v1/nodes": [
        {"metadata": {"name": f"node-{letter}"},
         "spec": {"podCIDRs": [f"10.244.{n}.0/24", f"fd00:10:244:{n}::/64"]},
         "status": {"addresses": [{"type": "InternalIP", "address": f"192.0.2.{n}"}]}}
        for n, letter in [(5, "e"), (6, "f")]
    ]})
    e, f = nodes = [Node(n, (HERE / "native.toml").read_text(), "") for n in [5, 6]]
    for node in nodes:
        (node.directory / "cluster.key").unlink()
        write(node.directory / "kubeconfig", KUBECONFIG)
        node.start()
    wait_for("probes and responses of both families from both nodes", lambda: len(probes) == 8)
    time.sleep(3)  # `.cluster` is written after the annotations arrive.
    e.save()
    save_json("node-e/probes.json", dict(sorted(probes.items())))
    save_json("node-e/annotations.json", api.objects["nodes"]["node-e"]["metadata"]["annotations"])
    e.stop()
    f.stop()


def record_manifests() -> None:
    """Records `.manifests`, `.leases`, `.wireguard` and the contents of bpffs, on node-g and its peer node-h."""
    datagrams: list[str] = []
    threading.Thread(target=capture_gossip, args=[datagrams, "192.0.2.7"], daemon=True).start()
    key = run("viaduct key new")
    g, h = nodes = [Node(n, (HERE / "manifests.toml").read_text(), key) for n in [7, 8]]
    # DSR and fast NodePorts exclude each other, and each pins its own maps.
    write(h.config, h.config.read_text().replace("fast_node_ports = true", 'forwarding = "dsr"'))
    first = "{apiVersion: v1, kind: Service, metadata: {name: first}, spec: {type: LoadBalancer, ports: [{port: 1}]}}"

    def serves(addresses: int) -> bool:
        return all(it.command("services").count("198.51.100.") == addresses for it in nodes)

    # A Service that is deleted leaves the other one an IP that a fresh allocation would not give it.
    write(ROOT / "manifests/first.yaml", first)
    for node in nodes:
        node.start()
    wait_for("the first lease", lambda: serves(1))
    shutil.copy(HERE / "shop.yaml", ROOT / "manifests")
    wait_for("the second lease", lambda: serves(2))
    (ROOT / "manifests/first.yaml").unlink()
    wait_for("the release", lambda: serves(1))
    g.command("route add 10.244.9.0/24 --vtep 192.0.2.9 --peer node-i")
    time.sleep(5)  # `.records` is written 2 seconds after a change.
    g.save()
    write(OUT / "node-g/public-key.txt", run(f"viaduct encryption key --config {g.config}"))
    write(OUT / "node-g/datagrams.txt", "".join(datagrams))
    pins = Path("/sys/fs/bpf/viaduct")
    save_json("node-g/bpffs-commands.json", {it.name: str(it.readlink()) for it in (pins / "_node-g").iterdir()})
    pinned = sorted(pins.glob("node-[gh]/*-map-*"))
    maps = {it.name: json.loads(run(f"bpftool -j map show pinned {it}")) for it in pinned}
    fields = ["type", "flags", "bytes_key", "bytes_value"]
    save_json("pinned-maps.json", {name: {it: maps[name][it] for it in fields} for name in maps})
    g.stop()
    h.stop()


def record_domains(api: ApiServer) -> None:
    """Records `.domains`, `.bgp`, `.egress`, a `.history` with records, and Cilium's kinds in `.cluster`."""
    api.load(yaml.safe_load((HERE / "domains.yaml").read_text()))
    name_server = subprocess.Popen([sys.executable, HERE.parents[1] / "common/name_server.py"])
    node = Node(9, (HERE / "domains.toml").read_text(), "")
    (node.directory / "cluster.key").unlink()
    write(node.directory / "kubeconfig", KUBECONFIG)
    run(f"{node.inside} ip route add default via 192.0.2.100")
    node.add_veth("app")
    run("ip -n app address add 10.244.9.2/32 dev eth0")
    run("ip -n app route add default via 169.254.1.1 dev eth0 onlink")
    node.start()

    def has_stored(extension: str, text: str) -> bool:
        file = node.directory / f"node-i.{extension}"
        return file.exists() and text in file.read_text()

    def learns() -> bool:
        lookup = "nsenter --net=/run/netns/app dig +short +tries=1 @169.254.20.10 203-0-113-77.example.com"
        subprocess.run(lookup.split(), check=False)
        return has_stored("domains", "203.0.113.77")

    wait_for("a learned address", learns)
    for host in [77, 78]:
        run("nsenter --net=/run/netns/app bash", input=f"echo >/dev/udp/203.0.113.{host}/443")
    wait_for("the history", lambda: has_stored("history", "203.0.113.78"))
    wait_for("the BGP prefixes", lambda: has_stored("bgp", "10.244.9.0/24"))
    wait_for("the egress claim", lambda: has_stored("egress", "epoch"))
    node.save()
    node.stop()
    name_server.terminate()


def record_examples(revision: str) -> None:
    git = ["git", "-C", str(HERE.parents[2])]
    listing = [*git, "ls-tree", "-r", "--name-only", revision, "examples", "deploy"]
    for name in subprocess.check_output(listing, text=True).split():
        if name.endswith(".toml"):
            write(OUT / "config" / name, subprocess.check_output([*git, "show", f"{revision}:{name}"]))


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    revision, binaries = sys.argv[1:]
    target = HERE.parent / revision
    if target.exists():
        sys.exit(f"{target} exists; a release is recorded once")
    if os.environ.get("VIADUCT_RECORDING") != "isolated" or os.getpid() != 1:
        # Every process, mount and interface of the recording ends with these namespaces.
        isolated = f"unshare --mount --net --pid --mount-proc --time --boottime {UPTIME} --kill-child"
        os.environ["VIADUCT_RECORDING"] = "isolated"
        os.execvp("unshare", [*isolated.split(), sys.executable, *sys.argv])
    os.environ["PATH"] = f"{Path(binaries).resolve(strict=True)}:{os.environ['PATH']}"
    os.environ.setdefault("RUST_LOG", "warn")
    os.umask(0o077)
    run("mount -t tmpfs tmpfs /run")
    run("mount -t bpf bpf /sys/fs/bpf")
    write(ROOT / "boot_id", BOOT_ID)
    run(f"mount --bind {ROOT}/boot_id /proc/sys/kernel/random/boot_id")
    run("ip link add br0 up type bridge")
    run("ip address add 192.0.2.100/24 dev br0")
    record_examples(revision)
    api = ApiServer(("192.0.2.100", 6443))
    record_state(api)
    record_native_routing(api)
    record_manifests()
    record_domains(api)
    os.umask(0o022)
    for file in OUT.rglob("*"):
        if file.is_file():
            write(target / file.relative_to(OUT), file.read_bytes())


if __name__ == "__main__":
    main()
