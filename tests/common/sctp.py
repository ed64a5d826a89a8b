"""SCTP by raw sockets, where the kernel has none.

sctp.py SOURCE DESTINATION TAG CRC   sends an INIT; prints the CRC32c that has to arrive. CRC is zero, right or wrong
sctp.py SOURCE DESTINATION           sends an INIT; prints who answers it, or nothing after five seconds
sctp.py ADDRESS                      answers the next INIT to this address; prints the port that it was for, and who has sent it
"""

import socket
import struct
import sys

IPPROTO_SCTP = 132
INIT, INIT_ACK = 1, 2


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def packet(ports, tag, kind, own_tag):
    """A packet of one chunk, and its CRC32c (RFC 9260, 3.3.2 and 3.3.3)."""
    chunk = struct.pack("!BBHIIHHI", kind, 0, 20, own_tag, 65536, 1, 1, 7)
    header = struct.pack("!HHI", *ports, tag)
    crc = crc32c(header + bytes(4) + chunk)
    return header, crc, chunk


def raw(address):
    s = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_RAW, IPPROTO_SCTP)
    s.bind((address, 0))
    return s


def receive(s):
    """The next packet, and who has sent it. Only IPv4 comes with its header."""
    data, sender = s.recvfrom(999)
    return data[0 if s.family == socket.AF_INET6 else 20 :], sender[0]


def send(source, destination, tag, how):
    header, crc, chunk = packet((40000, 5000), 0, INIT, int(tag))
    field = struct.pack("<I", {"zero": 0, "right": crc, "wrong": crc ^ 0x01020304}[how])
    raw(source).sendto(header + field + chunk, (destination, 0))
    print(crc.to_bytes(4, "little").hex() if how == "zero" else field.hex())


def ask(source, destination):
    with raw(source) as s:
        s.settimeout(5)
        header, crc, chunk = packet((40000, 5000), 0, INIT, 7)
        s.sendto(header + struct.pack("<I", crc) + chunk, (destination, 0))
        try:
            print(receive(s)[1])
        except TimeoutError:
            print("nobody")


def answer(address):
    with raw(address) as s:
        print("ready", flush=True)
        data, sender = receive(s)
        client, port = struct.unpack("!HH", data[:4])
        header, crc, chunk = packet((port, client), struct.unpack("!I", data[16:20])[0], INIT_ACK, 9)
        s.sendto(header + struct.pack("<I", crc) + chunk, (sender, 0))
        print(port, sender)


if __name__ == "__main__":
    {4: send, 2: ask, 1: answer}[len(sys.argv) - 1](*sys.argv[1:])
