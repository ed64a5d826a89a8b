"""Socket programs that use a Service, and print everything that they can observe.

serve NAME            replies on TCP and UDP port 8080 with the request, NAME and the client's IP
proxy                 replies on TCP port 15001 with the original destination, as a sidecar sees it
observe SOURCES IP... reads "FRESH HELD" lines, and prints one line of observations for each

FRESH is the backend that new sockets should reach, and HELD the one that old UDP sockets should
reach. "none" stands for a Service without endpoints. SOURCES is "yes" to report whether a backend
sees the client's own IP. The Service has ports 80 and 81, and no port 82.
"""

import errno
import itertools
import select
import socket
import struct
import sys
import threading
import time

SO_ORIGINAL_DST = 80
TIMEOUT = 20
TOKENS = itertools.count()
# Below the ephemeral range.
UNUSED_PORTS = itertools.count(1024)


def serve(name):
    def reply(request, client):
        return f"{request.decode()} {name} {client[0]}".encode()

    def talk(stream, client):
        with stream:
            while request := stream.recv(64):
                stream.sendall(reply(request, client))

    def accept():
        while True:
            threading.Thread(target=talk, args=tcp.accept(), daemon=True).start()

    tcp = socket.create_server(("::", 8080), family=socket.AF_INET6, dualstack_ipv6=True)
    udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    udp.bind(("::", 8080))
    threading.Thread(target=accept, daemon=True).start()
    print("ready", flush=True)
    while True:
        request, client = udp.recvfrom(64)
        udp.sendto(reply(request, client), client)


def proxy():
    listener = socket.create_server(("", 15001))
    print("ready", flush=True)
    while True:
        stream, client = listener.accept()
        with stream:
            original = stream.getsockopt(socket.SOL_IP, SO_ORIGINAL_DST, 16)
            address = socket.inet_ntoa(struct.unpack_from("4s", original, 4)[0])
            stream.sendall(f"{address} {client[0]}\n".encode())


def outcome(call, *args):
    """Returns the call's result, or the name of its error."""
    try:
        return call(*args)
    except OSError as error:
        return errno.errorcode.get(error.errno, "timeout")


def until(is_done, call, *args):
    """Repeats a call until its outcome is the awaited one or time is up. Returns the outcome."""
    deadline = time.monotonic() + TIMEOUT
    while not is_done(result := outcome(call, *args)) and time.monotonic() < deadline:
        time.sleep(0.05)
    return result


def reaches(backend):
    expected = "ECONNREFUSED" if backend == "none" else f"{backend} "
    return lambda result: result.startswith(expected)


class Client:
    """The programs for one Service address."""

    def __init__(self, address, sources):
        self.address, self.sources = address, sources
        self.to = (address, 80)
        self.held_tcp = None
        self.connected, self.unconnected = self.udp(), self.udp()
        self.connected.connect(self.to)

    def open(self, kind, timeout):
        opened = socket.socket(socket.AF_INET6 if ":" in self.address else socket.AF_INET, kind)
        opened.settimeout(timeout)
        return opened

    def tcp(self, timeout=TIMEOUT):
        return self.open(socket.SOCK_STREAM, timeout)

    def udp(self):
        return self.open(socket.SOCK_DGRAM, 1)

    def fresh_udp(self):
        """Opens a socket on a port that no flow has used. A reused port keeps its old backend."""
        sock = self.udp()
        sock.bind(("", next(UNUSED_PORTS)))
        return sock

    def exchange(self, sock, to=None, flags=0):
        """Sends a request. Describes the reply, and the socket's addresses."""
        token = str(next(TOKENS))
        if to:
            sock.sendto(token.encode(), flags, to)
        else:
            sock.send(token.encode())
        while True:
            reply, sender = sock.recvfrom(128)
            if not reply:
                return "closed"
            echoed, backend, seen = reply.decode().split()
            if echoed == token:
                break
        own = sock.getsockname()[0].removeprefix("::ffff:") == seen.removeprefix("::ffff:")
        peer = outcome(lambda: sock.getpeername()[:2])
        return f"{backend} from={sender and sender[:2]} peer={peer} own={self.sources and own}"

    def connect(self, sock, port=80):
        with sock:
            sock.connect((self.address, port))
            return self.exchange(sock)

    def nonblocking(self):
        with self.tcp(0) as sock:
            started = errno.errorcode.get(sock.connect_ex(self.to))
            select.select([], [sock], [], TIMEOUT)
            error = errno.errorcode.get(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
            return started, error, outcome(lambda: sock.getpeername()[:2])

    def fast_open(self):
        with self.tcp(None) as sock:
            return self.exchange(sock, self.to, socket.MSG_FASTOPEN)

    def one_way(self):
        """Sends without waiting for a reply, as statsd does."""
        with self.udp() as connected, self.udp() as unconnected:
            return (
                outcome(connected.connect, self.to),
                outcome(connected.send, b"x"),
                outcome(unconnected.sendto, b"x", self.to),
            )

    def reconnect(self, is_done):
        """Moves one UDP socket from port to port."""
        with self.fresh_udp() as sock:
            results = []
            for port in (80, 81, 80):
                sock.connect((self.address, port))
                results.append(until(is_done, self.exchange, sock))
            return results

    def observe(self, fresh, held):
        # The first four wait for the agent. UDP is always repeated, because it may be lost.
        seen = {
            "udp": until(reaches(fresh), lambda: self.connect(self.udp())),
            "udp to another port": until(reaches(fresh), lambda: self.connect(self.udp(), 81)),
            "tcp": until(reaches(fresh), lambda: self.connect(self.tcp(2))),
            "tcp to another port": until(reaches(fresh), lambda: self.connect(self.tcp(2), 81)),
            "tcp to no port": outcome(self.connect, self.tcp(), 82),
            "nonblocking": self.nonblocking(),
            "fast open": outcome(self.fast_open),
            "one way": self.one_way(),
            "held connected udp": until(reaches(held), self.exchange, self.connected),
        }
        if not self.held_tcp:
            self.held_tcp = self.tcp()
            self.held_tcp.connect(self.to)
        seen["held tcp"] = outcome(self.exchange, self.held_tcp)
        if fresh != "none":
            seen["reconnected udp"] = outcome(self.reconnect, reaches(fresh))
            for port in (80, 81):
                to = (self.address, port)
                result = until(reaches(held), self.exchange, self.unconnected, to)
                seen[f"held udp to {port}"] = result
        return "; ".join(f"{self.address} {name}: {result}" for name, result in seen.items())


def observe(sources, *addresses):
    clients = [Client(address, sources == "yes") for address in addresses]
    for line in sys.stdin:
        print("; ".join(client.observe(*line.split()) for client in clients), flush=True)


if __name__ == "__main__":
    {"serve": serve, "proxy": proxy, "observe": observe}[sys.argv[1]](*sys.argv[2:])
