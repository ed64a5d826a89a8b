"""The world outside the cluster, on the switch: a BGP router, an upstream DNS server and echo servers."""

import contextlib
import itertools
import socket
import struct
import subprocess

import objects
from api_server import ADDRESS
from load import echo_once
from objects import ALLOWED_IP, DNS_IP, ECHO_PORT, LOAD_BALANCER_NETWORK, OUTSIDE_NETWORK
from sandbox import background, open_socket, run, wait_for
from servers import accept, echo, echo_datagrams

GATEWAY = ADDRESS[0]
AGENT_CONFIGURATION = f"""
[kernel_fallback]
masquerade = true
[domains]
min_ttl_s = 20
[load_balancer]
layer2 = false
pools = [{{ name = "routed", addresses = ["{LOAD_BALANCER_NETWORK}.0/24"] }}]
[[bgp.peers]]
my_asn = 65001
peer_asn = 65000
peer_address = "{GATEWAY}"
"""


def serve_dns(sock):
    """Resolves N.example.test to host N of the outside network. Only `ALLOWED_IP` has a long TTL."""
    while True:
        query, client = sock.recvfrom(2048)
        with contextlib.suppress(OSError, ValueError, IndexError):
            question = query[12 : query.index(b"\0", 12) + 5]
            label, record = question[1 : 1 + question[0]], b""
            if label.isdigit():
                ip = f"{OUTSIDE_NETWORK}.{int(label)}"
                record = struct.pack("!HHHIH", 0xC00C, 1, 1, 3600 if ip == ALLOWED_IP else 1, 4) + socket.inet_aton(ip)
            sock.sendto(query[:2] + struct.pack("!5H", 0x8180, 1, bool(record), 0, 0) + question + record, client)


def reaches_by_name(pod, ip):
    label = ip.rpartition(".")[2].encode()
    with open_socket(pod.name, socket.SOCK_DGRAM) as sock:
        sock.settimeout(1)
        header = struct.pack("!6HB", 7, 0x100, 1, 0, 0, 0, len(label))
        sock.sendto(header + label + b"\7example\4test\0\0\1\0\1", (DNS_IP, 53))
        return socket.inet_aton(ip) in sock.recv(2048) and echo_once(pod.name, (ip, ECHO_PORT), 1)


class Outside:
    def __init__(self, nodes, directory):
        self.nodes, self.hosts = nodes, itertools.cycle(range(10, 250))
        run("ip", "link", "set", "lo", "up")
        run("ip", "route", "add", "local", f"{OUTSIDE_NETWORK}.0/24", "dev", "lo")
        background(accept, socket.create_server(("", ECHO_PORT), backlog=128), echo)
        for address, server in [((GATEWAY, 53), serve_dns), ((ALLOWED_IP, ECHO_PORT), echo_datagrams)]:
            sock = open_socket(None, socket.SOCK_DGRAM)
            sock.bind(address)
            background(server, sock)
        self.start_router(directory)

    def start_router(self, directory):
        """Starts BIRD, which installs the nodes' routes in the switch's routing table."""
        lines = [
            f'router id {GATEWAY}; log "{directory}/bird.log" all; debug protocols {{ states, routes, events }};',
            "protocol device {} protocol kernel { merge paths; ipv4 { export all; }; }",
        ]
        session = "local as 65000; passive; error wait time 1, 2; ipv4 { import all; export none; };"
        lines += [f"protocol bgp node_{it.name} {{ neighbor {it.ip} as 65001; {session} }}" for it in self.nodes]
        (directory / "bird.conf").write_text("\n".join(lines))
        self.router = subprocess.Popen(["bird", "-f", "-c", directory / "bird.conf", "-s", directory / "bird.ctl"])

    def await_domain_rules(self):
        """Waits until each node renews `ALLOWED_IP`, and learns an address that it does not know."""
        for node, ip in itertools.product(self.nodes, (ALLOWED_IP, f"{OUTSIDE_NETWORK}.{next(self.hosts)}")):
            pod = node.pods["crawler"]
            wait_for(f"{pod.name} to reach {ip} by name", lambda pod=pod, ip=ip: reaches_by_name(pod, ip))

    def await_bgp(self, cluster):
        """Waits until every node announces a new load-balancer IP, and withdraws it again."""
        host = next(self.hosts)
        name, ip = f"routed-{host}", f"{LOAD_BALANCER_NETWORK}.{host}"

        def next_hops():
            return run("ip", "route", "show", ip).count("via")

        cluster.api.put("endpointslices", objects.endpoint_slice(name, self.nodes[0].pods["web"]))
        cluster.api.put("services", objects.load_balancer(name, host, "Cluster"))
        try:
            wait_for(f"every node to announce {ip}", lambda: next_hops() == len(self.nodes))
        finally:
            cluster.delete_service(name)
        wait_for(f"every node to withdraw {ip}", lambda: not next_hops())
