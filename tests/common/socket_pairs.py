"""Holds both ends of connections between network namespaces, and operates them on command.

Reads one command per line from stdin, and prints one line for each. PATH stands for
`CLIENT_NETNS CLIENT_PORT SERVER_NETNS ADDRESS PORT`, where a client port of 0 selects an unused
high port. END is the number of a socket. A failed command prints the error.

  tcp PATH                 connects; prints the client's END, the server's END and the client port
  udp PATH                 likewise, but sends nothing
  requests PATH COUNT      completes COUNT short TCP connections, one after another
  syn PATH SECONDS         starts to connect; prints `arrived` if the SYN does, or else `nothing`
  send END SIZE            sends SIZE bytes
  transfer END END COUNT   sends COUNT bytes one by one, and receives each at the second END
  receive END SECONDS      prints `SIZE bytes`, `eof`, `reset` or `nothing`
  fin END                  shuts down the sending direction
  rst END                  aborts the connection
"""

import ctypes
import functools
import itertools
import os
import select
import socket
import struct
import sys
import time
from collections.abc import Callable
from typing import NamedTuple

CLONE_NEWNET = 0x40000000
TIMEOUT_SECONDS = 60
LIBC = ctypes.CDLL(None, use_errno=True)

# Above `ip_local_port_range`, so that a client port identifies one connection.
unused_ports = itertools.count(61000)
ends: list[socket.socket] = []


class Path(NamedTuple):
    client_netns: str
    client_port: str
    server_netns: str
    address: str
    port: str

    @property
    def server(self) -> tuple[str, int]:
        return self.address, int(self.port)

    @property
    def family(self) -> int:
        return socket.AF_INET6 if ":" in self.address else socket.AF_INET


def new_socket(netns: str, family: int, kind: int, protocol: int = 0) -> socket.socket:
    with open(f"/run/netns/{netns}", "rb") as file:
        if LIBC.setns(file.fileno(), CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    new = socket.socket(family, kind, protocol)
    new.settimeout(TIMEOUT_SECONDS)
    return new


def bound_socket(netns: str, family: int, kind: int, port: int) -> socket.socket:
    new = new_socket(netns, family, kind)
    # A pod may listen on a port and connect from it.
    new.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    if family == socket.AF_INET6:
        new.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    new.bind(("", port))
    return new


def client_socket(path: Path, kind: int) -> socket.socket:
    port = int(path.client_port) or next(unused_ports)
    return bound_socket(path.client_netns, path.family, kind, port)


@functools.cache
def listener(netns: str, family: int, port: str) -> socket.socket:
    new = bound_socket(netns, family, socket.SOCK_STREAM, int(port))
    new.listen(4096)
    return new


def connect(path: Path) -> tuple[socket.socket, socket.socket]:
    listening = listener(path.server_netns, path.family, path.port)
    client = client_socket(path, socket.SOCK_STREAM)
    client.connect(path.server)
    while True:
        server, peer = listening.accept()
        if peer[:2] == client.getsockname()[:2]:
            server.settimeout(TIMEOUT_SECONDS)
            return client, server
        # `syn` leaves its connections in the queue.
        server.close()


def register(client: socket.socket, server: socket.socket) -> str:
    ends.extend([client, server])
    return f"{len(ends) - 2} {len(ends) - 1} {client.getsockname()[1]}"


def udp(path: Path) -> str:
    client = client_socket(path, socket.SOCK_DGRAM)
    client.connect(path.server)
    server = bound_socket(path.server_netns, path.family, socket.SOCK_DGRAM, int(path.port))
    server.connect(client.getsockname())
    return register(client, server)


def transfer(sender: socket.socket, receiver: socket.socket, count: int = 1) -> None:
    for _ in range(count):
        sender.send(b"x")
        if receiver.recv(1) != b"x":
            raise ConnectionError("unexpected EOF")


def requests(path: Path, count: int) -> None:
    for number in range(count):
        client, server = connect(path)
        transfer(client, server)
        transfer(server, client)
        # Each end closes first in turn.
        first, second = (server, client) if number % 2 else (client, server)
        first.close()
        if second.recv(1):
            raise ConnectionError("unexpected data")
        second.close()


def is_readable(end: socket.socket, seconds: float) -> bool:
    poll = select.poll()
    poll.register(end, select.POLLIN)
    return bool(poll.poll(max(seconds, 0) * 1000))


def syn(path: Path, seconds: float) -> str:
    """Watches for the SYN itself, because a denied SYN-ACK would hide a SYN that got through."""
    listener(path.server_netns, path.family, path.port)
    raw = new_socket(path.server_netns, path.family, socket.SOCK_RAW, socket.IPPROTO_TCP)
    with raw, client_socket(path, socket.SOCK_STREAM) as client:
        ports = struct.pack("!HH", client.getsockname()[1], int(path.port))
        # Only an IPv4 raw socket receives the IP header.
        offset = 20 if path.family == socket.AF_INET else 0
        client.setblocking(False)
        client.connect_ex(path.server)
        deadline = time.monotonic() + seconds
        while is_readable(raw, deadline - time.monotonic()):
            if raw.recv(128).startswith(ports, offset):
                return "arrived"
    return "nothing"


def receive(end: socket.socket, seconds: float) -> str:
    if not is_readable(end, seconds):
        return "nothing"
    try:
        data = end.recv(65536)
    except ConnectionResetError:
        return "reset"
    return f"{len(data)} bytes" if data else "eof"


def rst(end: socket.socket) -> None:
    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    end.close()


COMMANDS: dict[str, Callable[[list[str]], str | None]] = {
    "tcp": lambda args: register(*connect(Path(*args))),
    "udp": lambda args: udp(Path(*args)),
    "requests": lambda args: requests(Path(*args[:-1]), int(args[-1])),
    "syn": lambda args: syn(Path(*args[:-1]), float(args[-1])),
    "send": lambda args: ends[int(args[0])].sendall(bytes(int(args[1]))),
    "transfer": lambda args: transfer(ends[int(args[0])], ends[int(args[1])], int(args[2])),
    "receive": lambda args: receive(ends[int(args[0])], float(args[1])),
    "fin": lambda args: ends[int(args[0])].shutdown(socket.SHUT_WR),
    "rst": lambda args: rst(ends[int(args[0])]),
}

for line in sys.stdin:
    command, *arguments = line.split()
    try:
        print(COMMANDS[command](arguments) or "ok", flush=True)
    except OSError as error:
        print(repr(error), flush=True)
