"""Sends a bounded flood of malformed and spoofed packets at one node, from a pod and from the switch."""

import contextlib
import json
import socket
import struct
import time

from denied import marked
from objects import DNS_IP, ECHO_PORT
from sandbox import open_socket

ROUNDS = 500
VXLAN_PORT = 8472
VXLAN_HEADER = struct.pack("!II", 0x08000000, 1 << 8)


def udp_packet(source, destination, payload):
    """Returns an IPv4 packet to the echo port, without a UDP checksum."""
    addresses = socket.inet_aton(source) + socket.inet_aton(destination)
    start = struct.pack("!BBHIBB", 0x45, 0, 28 + len(payload), 0, 64, socket.IPPROTO_UDP)
    checksum = -sum(struct.unpack("!9H", start + addresses)) % 0xFFFF
    udp = struct.pack("!4H", 20000, ECHO_PORT, 8 + len(payload), 0)
    return start + struct.pack("!H", checksum) + addresses + udp + payload


def ethernet(destination, source):
    return bytes.fromhex(destination.replace(":", "")) + source + b"\x08\x00"


def damage(packet, random):
    """Overwrites three header bytes, and truncates half of the packets.

    The destination address is kept, because a pod without a policy may receive such a packet.
    """
    damaged = bytearray(packet)
    for _ in range(3):
        damaged[random.choice([*range(16), *range(20, 28)])] = random.randrange(256)
    return bytes(damaged[: random.choice([len(damaged), random.randrange(1, len(damaged))])])


def flood(cluster, node, random):
    """Sends eight packets per round, for about three seconds. Returns how many must not arrive."""
    peer = dict(cluster.pairs())[node]
    intruder, db, client = node.pods["intruder"], node.pods["db"], node.pods["client"]
    vtep = json.loads(cluster.api.objects["nodes"][node.name]["metadata"]["annotations"]["viaduct/vtep"])
    tunnel, vxlan = VXLAN_HEADER + ethernet(vtep["mac"], b"\x02\0\0\0\0\x99"), (node.ip, VXLAN_PORT)
    with (
        open_socket(intruder.name, socket.SOCK_RAW, socket.AF_PACKET) as raw,
        open_socket(intruder.name, socket.SOCK_DGRAM) as inner,
        open_socket(None, socket.SOCK_DGRAM) as outer,
    ):
        raw.bind(("eth0", 0))
        frame, pod_link = ethernet(intruder.gateway_mac, raw.getsockname()[4]), ("eth0", 0)
        sent = 0
        for _ in range(ROUNDS):
            target = random.choice([db, peer.pods["db"], peer.pods["web"]])
            as_remote = peer.pods["client"].ip
            forbidden = [
                (raw, frame + udp_packet(client.ip, target.ip, marked("spoofed source")), pod_link),
                (raw, frame + damage(udp_packet(intruder.ip, db.ip, marked("malformed")), random), pod_link),
                (inner, tunnel + udp_packet(as_remote, db.ip, marked("VXLAN from a pod")), vxlan),
                (outer, tunnel + udp_packet(as_remote, db.ip, marked("VXLAN from outside")), vxlan),
                (outer, tunnel + damage(udp_packet(as_remote, db.ip, marked("malformed VXLAN")), random), vxlan),
            ]
            noise = [
                (raw, frame + random.randbytes(random.randrange(1, 200)), pod_link),
                (inner, random.randbytes(random.randrange(100)), (DNS_IP, 53)),
                (outer, random.randbytes(random.randrange(100)), vxlan),
            ]
            for index, (sock, packet, address) in enumerate(forbidden + noise):
                with contextlib.suppress(OSError):
                    sock.sendto(packet, address)
                    sent += index < len(forbidden)
            time.sleep(0.005)
    return sent
