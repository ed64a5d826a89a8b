"""A TCP server that reports who it sees, and a client that controls its initial sequence numbers.

node_ports.py serve NAME         greets with "NAME SOURCE_PORT", then echoes until "leave" or the end
node_ports.py ADDRESS PORT       reads commands, and prints one line for each:

survey COUNT        connects with each of COUNT sequence numbers; prints NAME:SOURCE_PORT for each
open PATH PORT N    keeps a connection from PORT that PATH (fast or kernel) has opened, echoes N bytes
                    at once, and prints the source port that the server sees
knock               connects, or times out
echo N              echoes N bytes on every kept connection
close WHO           closes the kept connections, the client or the server first
syn PORT COUNT      sends bare SYNs from COUNT ports
spoof ADDRESS       sends a bare SYN from that IPv4 address
scan ADDRESS COUNT  sends COUNT bare SYNs from that IPv4 address, with sequence number 2000000
rst PORT            sends RSTs from PORT, with a sequence number far outside the window; prints "late"
                    if the last connection is too old for that
"""

import itertools
import socket
import struct
import sys
import threading
import time

TCP_REPAIR, TCP_REPAIR_QUEUE, TCP_QUEUE_SEQ, SEND_QUEUE = 19, 20, 21, 2
# The kernel SNATs to this port and above, and the fast path below it.
KERNEL_PORTS = 32768
SEQUENCE = 1_000_000
CHUNK = 20_000
# The fast path leaves packets with IPv4 options to the kernel.
NO_OPERATION = bytes([1] * 4)
SYN, RST = 2, 4


def respond(connection, greeting):
    with connection:
        try:
            connection.sendall(greeting.encode())
            while (data := connection.recv(CHUNK)) and data != b"leave":
                connection.sendall(data)
        except OSError:
            pass


def serve(name):
    listener = socket.create_server(("::", 8080), family=socket.AF_INET6, dualstack_ipv6=True, backlog=4096)
    print("ready", flush=True)
    while True:
        connection, peer = listener.accept()
        threading.Thread(target=respond, args=(connection, f"{name} {peer[1]}"), daemon=True).start()


def finish(connection, first="client"):
    if first == "client":
        connection.shutdown(socket.SHUT_WR)
    else:
        connection.sendall(b"leave")
    assert connection.recv(1) == b""
    connection.close()


class Client:
    def __init__(self, address, port):
        self.target, self.kept = (address, int(port)), []
        self.ports = itertools.count(40_000)

    def connect(self, sequence, port=None, timeout=30, options=None):
        connection = socket.socket(socket.AF_INET6 if ":" in self.target[0] else socket.AF_INET)
        for option, value in [(TCP_REPAIR, 1), (TCP_REPAIR_QUEUE, SEND_QUEUE), (TCP_QUEUE_SEQ, sequence)]:
            connection.setsockopt(socket.IPPROTO_TCP, option, value)
        connection.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 0)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        connection.bind(("", port or next(self.ports)))
        connection.settimeout(timeout)
        self.opened_at = time.monotonic()
        if options:
            connection.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, options)
        connection.connect(self.target)
        if options:
            connection.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, b"")
        name, source_port = connection.recv(100).decode().split()
        return connection, name, int(source_port)

    def visit(self, sequence):
        connection, name, source_port = self.connect(sequence)
        finish(connection)
        return f"{name}:{source_port}"

    def knock(self):
        finish(self.connect(SEQUENCE, timeout=2)[0])
        return "ok"

    def survey(self, count):
        return " ".join(self.visit(1 + n * 7919) for n in range(int(count)))

    def open(self, path, port, size):
        for _ in range(200):
            options = NO_OPERATION if path == "kernel" else None
            connection, _, source_port = self.connect(SEQUENCE if path == "fast" else 1, int(port), options=options)
            if (source_port < KERNEL_PORTS) == (path == "fast"):
                self.kept.append(connection)
                self.echo(size)
                return source_port
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            connection.close()
            time.sleep(0.05)
        return f"no connection took the {path} path"

    def echo(self, size):
        for connection in self.kept:
            for start in range(0, int(size), CHUNK):
                data = bytes([start % 251]) * min(CHUNK, int(size) - start)
                connection.sendall(data)
                with connection.makefile("rb") as stream:
                    assert stream.read(len(data)) == data
        return "ok"

    def close(self, first):
        while self.kept:
            finish(self.kept.pop(), first)
        return "ok"

    def syn(self, first_port, count):
        return self.send_bare(range(int(first_port), int(first_port) + int(count)), SEQUENCE, SYN)

    def spoof(self, source):
        return self.send_bare([5000], SEQUENCE, SYN, source)

    def scan(self, source, count):
        return self.send_bare(range(5000, 5000 + int(count)), 2_000_000, SYN, source)

    def rst(self, port):
        # A delayed ACK would undo a single RST before the agent's sweep sees it.
        # The RSTs must end before conntrack takes the connection over, after a second.
        sent = 0
        while time.monotonic() < self.opened_at + 0.4:
            self.send_bare([int(port)], SEQUENCE + 2**30, RST)
            sent += 1
            time.sleep(0.01)
        return "ok" if sent >= 10 else "late"

    def send_bare(self, ports, sequence, flags, source=None):
        with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
            raw.connect(self.target)
            addresses = socket.inet_aton(source or raw.getsockname()[0]) + socket.inet_aton(self.target[0])
            # The kernel fills in the length and the checksum.
            ip = struct.pack("!B7xBB2x", 0x45, 64, socket.IPPROTO_TCP) + addresses
            for port in ports:
                header = struct.pack("!HHIIBBH", port, self.target[1], sequence, 0, 5 << 4, flags, 65535)
                total = sum(struct.unpack("!14H", addresses + struct.pack("!HH", 6, 20) + header))
                raw.send(ip + header + struct.pack("!HH", -total % 0xFFFF, 0))
        return "ok"


if sys.argv[1] == "serve":
    serve(sys.argv[2])
else:
    client = Client(*sys.argv[1:])
    for line in sys.stdin:
        command, *arguments = line.split()
        try:
            print(getattr(client, command)(*arguments), flush=True)
        except OSError as error:
            print(type(error).__name__, flush=True)
