"""Captures what the nodes send to the switch, and records what they exchange unencrypted."""

import socket
import struct
import time

from sandbox import Failure, background, open_socket, wait_for

ETH_P_ALL, ETH_P_IP = 3, 0x800
SOL_PACKET, PACKET_STATISTICS, PACKET_IGNORE_OUTGOING, SO_RCVBUFFORCE = 263, 6, 23, 33
WIREGUARD_PORTS = struct.pack("!HH", 7960, 7960)
POD_NETWORK = socket.inet_aton("10.244.0.0")[:2]
# Clients probe the Services in these /24s before they exist. Such packets are external traffic.
FUTURE_SERVICES = [socket.inet_aton(it)[:3] for it in ("10.96.3.0", "10.96.4.0")]
CONTROL = b"the capture's control"


class UnderlayCapture:
    def __init__(self, nodes):
        self.node_ips = {socket.inet_aton(node.ip) for node in nodes}
        self.encrypted = 0
        self.plaintext = []  # Pairs of monotonic time and description.
        self.controls = set()
        self.sockets = []
        for node in nodes:
            sock = open_socket(None, socket.SOCK_DGRAM, socket.AF_PACKET)
            sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
            sock.setsockopt(SOL_PACKET, PACKET_IGNORE_OUTGOING, 1)
            sock.bind((f"to-{node.name}", ETH_P_ALL))
            self.sockets.append(sock)
            background(self.capture, node, sock)

    def capture(self, node, sock):
        while True:
            packet, (_, ethertype, *_) = sock.recvfrom(128)
            source, destination = packet[12:16], packet[16:20]
            has_pod_address = POD_NETWORK in (source[:2], destination[:2])
            if ethertype != ETH_P_IP or not (destination in self.node_ips or has_pod_address):
                continue
            if destination[:3] in FUTURE_SERVICES:
                continue
            if packet[9] == socket.IPPROTO_UDP and packet[20:24] == WIREGUARD_PORTS:
                self.encrypted += 1
            elif packet[9] == socket.IPPROTO_ICMP and packet[48:52] == WIREGUARD_PORTS:
                continue  # The error of a node whose agent has not started yet.
            elif packet[9] == socket.IPPROTO_UDP and packet[28:] == CONTROL:
                self.controls.add(node.name)
            else:
                addresses = " > ".join(map(socket.inet_ntoa, (source, destination)))
                self.plaintext.append((time.monotonic(), f"protocol {packet[9]}, {addresses}"))

    def check(self, nodes):
        """Proves that each capture sees plaintext between hosts, and missed no packet."""
        for node, peer, sock in zip(nodes, nodes[1:] + nodes[:1], self.sockets, strict=True):
            with open_socket(node.name, socket.SOCK_DGRAM) as host:

                def seen(node=node, peer=peer, host=host):
                    host.sendto(CONTROL, (peer.ip, 9))
                    return node.name in self.controls

                wait_for(f"the capture at node {node.name}", seen)
            if missed := struct.unpack("II", sock.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))[1]:
                raise Failure(f"the capture at node {node.name} missed {missed} packets")
