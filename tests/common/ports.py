"""Ports that answer, over TCP and UDP, IPv4 and IPv6.

ports.py serve PORT               says back what it hears
ports.py ask tcp|udp ADDRESS PORT fails unless it is answered
"""

import socket
import sys
import threading

TYPES = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}


def answer(connection):
    with connection:
        connection.sendall(connection.recv(99))


def serve(port):
    everywhere = ("::", port)
    datagrams = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    datagrams.bind(everywhere)
    streams = socket.create_server(everywhere, family=socket.AF_INET6, dualstack_ipv6=True)
    print("ready", flush=True)

    def accept():
        while True:
            threading.Thread(target=answer, args=streams.accept()[:1]).start()

    threading.Thread(target=accept).start()
    while True:
        data, sender = datagrams.recvfrom(99)
        datagrams.sendto(data, sender)


def ask(protocol, address, port):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    # A datagram may be lost; what leads nowhere stays silent.
    for _ in range(3):
        with socket.socket(family, TYPES[protocol]) as s:
            s.settimeout(0.7)
            try:
                s.connect((address, port))
                s.settimeout(5)  # The server may stall.
                s.send(b"hello")
                if s.recv(99) == b"hello":
                    return True
            except OSError:
                pass
    return False


match sys.argv[1:]:
    case ["serve", port]:
        serve(int(port))
    case ["ask", protocol, address, port]:
        sys.exit(0 if ask(protocol, address, int(port)) else 1)
