"""Sends traffic that policies deny, and captures any of it that reaches a server pod's interface."""

import collections
import contextlib
import socket
import struct
import time

from objects import DENIED_PORT, ECHO_PORT, UNRESOLVED_IP
from sandbox import Failure, background, open_socket, wait_for

# Every denied or spoofed datagram contains the marker, followed by a label and a semicolon.
MARKER = b"MUST-NOT-ARRIVE:"
ETH_P_IP, SOL_PACKET, PACKET_STATISTICS, SO_RCVBUFFORCE = 0x800, 263, 6, 33


def marked(label):
    return MARKER + label.encode() + b";"


class Denied:
    def __init__(self, cluster):
        self.cluster = cluster
        self.sent = 0
        self.delivered = []  # Pairs of monotonic time and description.
        self.controls = collections.Counter()
        self.captures = []
        self.intruders = {socket.inet_aton(node.pods["intruder"].ip) for node in cluster.nodes}
        for node in cluster.nodes:
            for app in ("web", "db"):
                sock = open_socket(node.pods[app].name, socket.SOCK_DGRAM, socket.AF_PACKET)
                sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 16 << 20)
                sock.bind(("eth0", ETH_P_IP))
                self.captures.append((node.pods[app], sock))
                background(self.capture, node.pods[app].name, sock)
        outside = open_socket(None, socket.SOCK_DGRAM)
        outside.bind((UNRESOLVED_IP, ECHO_PORT))
        background(self.capture, UNRESOLVED_IP, outside)
        self.check_captures()
        background(self.send_steadily)

    def capture(self, name, sock):
        while True:
            packet = sock.recv(65536)
            label = None
            if MARKER in packet:
                label = packet.partition(MARKER)[2].partition(b";")[0].decode(errors="replace")
            elif packet[9] == socket.IPPROTO_TCP and packet[12:16] in self.intruders:
                label = "TCP from an intruder"
            elif packet[9] == socket.IPPROTO_TCP and packet[22:24] == struct.pack("!H", DENIED_PORT):
                label = "TCP to a denied port"
            if label == "control":
                self.controls[name] += 1
            elif label:
                self.delivered.append((time.monotonic(), f"{label} > {name}"))

    def await_control(self, node, name, ip):
        with open_socket(node.pods["client"].name, socket.SOCK_DGRAM) as client:

            def seen():
                client.sendto(marked("control"), (ip, ECHO_PORT))
                time.sleep(0.05)
                return self.controls[name]

            wait_for(f"the capture in {name}", seen)

    def check_captures(self):
        """Proves that each capture reports a marked datagram on an allowed path, and missed no packet."""
        self.controls.clear()
        self.await_control(self.cluster.nodes[0], UNRESOLVED_IP, UNRESOLVED_IP)
        for pod, sock in self.captures:
            self.await_control(pod.node, pod.name, pod.ip)
            if missed := struct.unpack("II", sock.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))[1]:
                raise Failure(f"the capture in {pod.name} missed {missed} packets")

    def send(self, pod, address, tcp=True):
        """Sends a datagram and a SYN, each from a new socket."""
        with open_socket(pod.name, socket.SOCK_DGRAM) as sock, contextlib.suppress(OSError):
            sock.sendto(marked(f"UDP from {pod.name}"), address)
            self.sent += 1
        if tcp:
            with open_socket(pod.name, socket.SOCK_STREAM) as sock:
                sock.setblocking(False)
                sock.connect_ex(address)
                self.sent += 1

    def send_steadily(self):
        probes = []
        for node, peer in self.cluster.pairs():
            intruder, db = node.pods["intruder"], peer.pods["db"]
            probes += [(intruder, (ip, ECHO_PORT)) for ip in (db.ip, db.service_ip, node.pods["db"].ip)]
            probes.append((node.pods["client"], (db.ip, DENIED_PORT)))
            probes.append((node.pods["crawler"], (UNRESOLVED_IP, ECHO_PORT)))
        lasting = [open_socket(pod.name, socket.SOCK_DGRAM) for pod, _ in probes]
        while True:
            for (pod, address), sock in zip(probes, lasting, strict=True):
                self.send(pod, address)
                with contextlib.suppress(OSError):
                    sock.sendto(marked(f"UDP flow from {pod.name}"), address)
                    self.sent += 1
                time.sleep(0.01)
