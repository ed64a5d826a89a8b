"""Generates the allowed traffic, and records each failure with its time and path."""

import contextlib
import itertools
import os
import socket
import struct
import threading
import time
from dataclasses import dataclass

from objects import ALLOWED_IP, DNS_IP, ECHO_PORT, LOAD_BALANCER_NETWORK, NAMESPACE
from sandbox import background, open_socket, wait_for

# Seconds until a datagram counts as lost, a new connection as failed, and a stalled one as broken.
DATAGRAM_TIMEOUT, CONNECT_TIMEOUT, STALL_TIMEOUT = 10, 30, 60
# The queries in one burst of the busy pod, and the seconds until they count as lost.
BURST, BURST_TIMEOUT = 32, 2
MAX_PAUSE = 2
# The destination IP and the time of the last successful echo, by namespace and source port.
last_port_use = {}


@dataclass(frozen=True)
class Path:
    """A client and its destination. The sets hold node names."""

    name: str
    namespace: str | None
    address: tuple
    links: frozenset = frozenset()  # The nodes whose underlay it crosses.
    tables: frozenset = frozenset()  # The nodes whose nftables table it needs, for NAT or a policy.
    nodes: frozenset = frozenset()  # The nodes that forward it.
    tcp_dnat: frozenset = frozenset()  # The nodes that DNAT or masquerade its TCP connections.


@dataclass
class Loss:
    """A lost datagram or a failed connection. The cause lies between `since` and `at`, in monotonic time.

    For a datagram, both are the time when it was sent.
    """

    kind: str
    path: Path
    since: float
    at: float
    reason: str


def connect(namespace, address, timeout):
    sock = open_socket(namespace, socket.SOCK_STREAM)
    try:
        sock.settimeout(timeout)
        sock.connect(address)
    except OSError:
        sock.close()
        raise
    return sock


def exchange(sock, size=200):
    """Sends random bytes and checks their echo."""
    sent, received = os.urandom(size), b""
    sock.sendall(sent)
    while len(received) < size and (data := sock.recv(size)):
        received += data
    if received != sent:
        raise OSError("the echo is truncated or corrupt")


def echo_once(namespace, address, timeout=CONNECT_TIMEOUT):
    """Opens a connection and checks one echo. A timeout's message tells whether ports have clashed."""
    with open_socket(namespace, socket.SOCK_STREAM) as sock:
        sock.settimeout(timeout)
        phase = "handshake"
        try:
            sock.connect(address)
            phase = "echo"
            exchange(sock)
        except TimeoutError:
            port = sock.getsockname()[1]
            message = f"the {phase} timed out, from port {port}"
            if other := last_port_use.get((namespace, port)):
                message += f", which reached {other[0]} {time.monotonic() - other[1]:.1f} s earlier"
            raise TimeoutError(message) from None
        last_port_use[namespace, sock.getsockname()[1]] = address[0], time.monotonic()
    return True


def get(address, host):
    with connect(None, address, CONNECT_TIMEOUT) as sock, sock.makefile("rb") as stream:
        sock.sendall(f"GET / HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n".encode())
        response = stream.read()
    if not (response.startswith(b"HTTP/1.1 200") and response.endswith(b"soak")):
        raise OSError(f"response {response[:32]!r}")


def dns_query(service):
    """Returns an A query for a Service, without the ID."""
    labels = [service, NAMESPACE, "svc", "cluster", "local", ""]
    name = b"".join(bytes([len(it)]) + it.encode() for it in labels)
    return struct.pack("!5H", 0x100, 1, 0, 0, 0) + name + struct.pack("!2H", 1, 1)


class Flow:
    """Steady traffic of one kind on one path: `stream`, `connection`, `udp` or `dns`."""

    def __init__(self, load, kind, path):
        self.load, self.kind, self.path = load, kind, path
        self.attempts = 0
        self.last_success = 0.0  # The start of the latest attempt that succeeded.

    def count(self, start, error=None):
        """Records an attempt's result. Attempts from before the measurement do not count."""
        if not error:
            self.last_success = max(self.last_success, start)
        if start >= self.load.start:
            self.attempts += 1
            if error:
                at = start if self.kind in ("udp", "dns") else time.monotonic()
                self.load.losses.append(Loss(self.kind, self.path, start, at, str(error)))

    def stream(self):
        """Holds one connection open, and replaces it only if it breaks."""
        while not self.load.stopping.is_set():
            since = time.monotonic()
            try:
                sock = connect(self.path.namespace, self.path.address, STALL_TIMEOUT)
            except OSError:
                # The `connection` flow of this path counts such failures.
                time.sleep(0.25)
                continue
            self.attempts += 1
            with sock:
                try:
                    while not self.load.stopping.wait(0.1):
                        start = time.monotonic()
                        exchange(sock, 3000)
                        self.last_success = since = start
                except OSError as error:
                    self.load.losses.append(Loss(self.kind, self.path, since, time.monotonic(), str(error)))

    def rounds(self, pause):
        """Yields until the load stops. Slow rounds get longer pauses, which leave a busy CPU to the agents."""
        duration = 0
        while not self.load.stopping.wait(min(max(pause, 5 * duration), MAX_PAUSE)):
            start = time.monotonic()
            yield
            duration = time.monotonic() - start

    def connections(self, attempt, pause=0.3):
        for _ in self.rounds(pause):
            start = time.monotonic()
            try:
                attempt()
                self.count(start)
            except OSError as error:
                self.count(start, error)

    def queries(self):
        """Sends up to ten bursts of queries per second, each query from a new socket."""
        for _ in self.rounds(0.1):
            sent = []
            for _ in range(BURST):
                sock = open_socket(self.path.namespace, socket.SOCK_DGRAM)
                sent.append((sock, time.monotonic()))
                with contextlib.suppress(OSError):
                    sock.connect(self.path.address)
                    sock.send(b"query")
            for sock, start in sent:
                with sock:
                    sock.settimeout(max(start + BURST_TIMEOUT - time.monotonic(), 0.001))
                    try:
                        self.count(start, None if sock.recv(64) == b"query" else "wrong reply")
                    except OSError as error:
                        self.count(start, error)

    def datagrams(self, request, expected):
        """Sends ten numbered requests per second from one socket. Replies must contain `expected`."""
        pending = {}
        with open_socket(self.path.namespace, socket.SOCK_DGRAM) as sock:
            for number in itertools.count():
                now = time.monotonic()
                if not self.load.stopping.is_set():
                    key = struct.pack("!H", number % 65536)
                    pending[key] = now
                    with contextlib.suppress(OSError):
                        sock.sendto(key + request, self.path.address)
                elif not pending:
                    return
                with contextlib.suppress(OSError):
                    while True:
                        sock.settimeout(max(now + 0.1 - time.monotonic(), 0))
                        reply, source = sock.recvfrom(2048)
                        if start := pending.pop(reply[:2], None):
                            correct = expected in reply and source == self.path.address
                            self.count(start, None if correct else "wrong reply")
                for key in [key for key, start in pending.items() if now - start > DATAGRAM_TIMEOUT]:
                    self.count(pending.pop(key), "no reply")


def echo_paths(node, peer, dsr):
    """Returns the paths from a node's client, and from outside through its NodePort and its BGP route."""
    client, both = node.pods["client"].name, frozenset({node.name, peer.name})
    here, there = frozenset({node.name}), frozenset({peer.name})
    web, db, local_db = peer.pods["web"], peer.pods["db"], node.pods["db"]
    node_port = (node.ip, 30000 + peer.number)
    routed = (f"{LOAD_BALANCER_NETWORK}.{node.number}", ECHO_PORT)
    node_port_nat = there if dsr else here
    dnat = frozenset() if node.pods["client"].socket_lb else here
    return [
        Path(f"{client} > {web.name}", client, (web.ip, ECHO_PORT), both, frozenset(), both),
        Path(f"{client} > {db.name}", client, (db.ip, ECHO_PORT), both, there, both),
        Path(f"{client} > {local_db.name}", client, (local_db.ip, ECHO_PORT), frozenset(), here, here),
        Path(f"{client} > Service {web.name}", client, (web.service_ip, ECHO_PORT), both, here, both, dnat),
        Path(f"{client} > Service {db.name}", client, (db.service_ip, ECHO_PORT), both, both, both, dnat),
        Path(f"NodePort on {node.name} > {web.name}", None, node_port, both, node_port_nat, both, node_port_nat),
        Path(f"BGP route to {node.name} > web-{node.name}", None, routed, here, here, here, here),
        outside_path(node.pods["crawler"]),
    ]


def outside_path(pod):
    here = frozenset({pod.node.name})
    return Path(f"{pod.name} > outside", pod.name, (ALLOWED_IP, ECHO_PORT), here, here, here, here)


def busy_paths(pod, peer):
    both, web, db = frozenset({pod.node.name, peer.name}), peer.pods["web"], peer.pods["db"]
    return [
        Path(f"{pod.name} > Service {web.name}", pod.name, (web.service_ip, ECHO_PORT), both, both, both),
        Path(f"{pod.name} > {db.name}", pod.name, (db.ip, ECHO_PORT), both, both, both),
        outside_path(pod),
    ]


class Load:
    def __init__(self, cluster):
        self.start = float("inf")
        self.stopping = threading.Event()
        self.flows, self.threads, self.losses = [], [], []
        for node, peer in cluster.pairs():
            for path in echo_paths(node, peer, cluster.dsr):
                wait_for(path.name, lambda it=path: echo_once(it.namespace, it.address, 2))
                self.add("stream", path, Flow.stream)
                self.add("connection", path, Flow.connections, lambda it=path: echo_once(it.namespace, it.address))
                self.add("udp", path, Flow.datagrams, b"soak" * 50, b"soak" * 50)
            client, web = node.pods["client"].name, peer.pods["web"]
            here, both = frozenset({node.name}), frozenset({node.name, peer.name})
            path = Path(f"{client} > DNS", client, (DNS_IP, 53), frozenset(), here, here)
            self.add("dns", path, Flow.datagrams, dns_query(web.name), socket.inet_aton(web.service_ip))
            path = Path(f"ingress on {node.name} > {web.name}", None, (node.ip, 80), both, frozenset(), both)
            host = f"{web.name}.example"
            self.add("connection", path, Flow.connections, lambda it=path, host=host: get(it.address, host))
        for path in busy_paths(cluster.busy, cluster.nodes[1]):
            self.add("udp", path, Flow.queries)
            self.add("connection", path, Flow.connections, lambda it=path: echo_once(it.namespace, it.address), 0.05)
        self.await_success()
        self.start = time.monotonic()

    def add(self, kind, path, method, *arguments):
        self.flows.append(Flow(self, kind, path))
        self.threads.append(background(method, self.flows[-1], *arguments))

    def await_success(self):
        """Waits until every flow has succeeded anew."""
        since = time.monotonic()
        for flow in self.flows:
            wait_for(f"{flow.kind} {flow.path.name}", lambda it=flow: it.last_success > since)

    def stop(self):
        self.stopping.set()
        for thread in self.threads:
            thread.join()

    def attempts(self, *kinds):
        return sum(it.attempts for it in self.flows if it.kind in kinds)
