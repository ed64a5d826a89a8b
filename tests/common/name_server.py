"""A DNS server on port 53, whose response depends on the first label of the name. The TTL is 1 s.

192-0-2-7, fd00--7   that address
client               the client's address
many                 203.0.113.100 to 203.0.113.249; truncated over UDP
alias                a CNAME to the rest of the name, and that name's records
anything else        192.0.2.99
"""

import ipaddress
import socket
import socketserver
import struct
import sys
import threading


def record(offset, kind, data):
    return struct.pack("!HHHIH", 0xC000 | offset, kind, 1, 1, len(data)) + data


def records(query, offset, client):
    rest = offset + 1 + query[offset]
    label = query[offset + 1 : rest].decode().lower()
    if label == "alias":
        return [record(offset, 5, struct.pack("!H", 0xC000 | rest)), *records(query, rest, client)]
    if label == "many":
        addresses = [f"203.0.113.{n}" for n in range(100, 250)]
    elif label.startswith("fd00-") or label[0].isdigit():
        addresses = [label.replace("-", "." if label[0].isdigit() else ":")]
    else:
        addresses = [client.removeprefix("::ffff:") if label == "client" else "192.0.2.99"]
    return [record(offset, 28 if ":" in it else 1, ipaddress.ip_address(it).packed) for it in addresses]


def respond(query, client, most):
    answers, flags = records(query, 12, client), 0x8180
    if len(answers) > most:
        answers, flags = [], flags | 0x200
    question = query[12 : query.index(0, 12) + 5]
    return query[:2] + struct.pack("!5H", flags, 1, len(answers), 0, 0) + question + b"".join(answers)


class Datagram(socketserver.DatagramRequestHandler):
    def handle(self):
        self.wfile.write(respond(self.rfile.read(), self.client_address[0], 20))


class Stream(socketserver.StreamRequestHandler):
    def handle(self):
        query = self.rfile.read(int.from_bytes(self.rfile.read(2), "big"))
        response = respond(query, self.client_address[0], 1000)
        self.wfile.write(struct.pack("!H", len(response)) + response)


socketserver.TCPServer.address_family = socket.AF_INET6
for address in sys.argv[1:] or ["::"]:
    at = (address if ":" in address else f"::ffff:{address}", 53)
    for server in socketserver.ThreadingTCPServer(at, Stream), socketserver.UDPServer(at, Datagram):
        threading.Thread(target=server.serve_forever, daemon=True).start()
print("ready", flush=True)
threading.Event().wait()
