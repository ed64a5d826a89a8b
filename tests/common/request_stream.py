"""Sends 50 requests a second, for at most five minutes, and never retransmits one.

request_stream.py dns SERVER     queries for kube-dns, alternately on one long-lived socket and on a new socket
request_stream.py arp IP MAC     broadcast ARP requests on eth0; only replies that resolve IP to MAC count

For each line on stdin, prints the numbers of the requests without a reply, as a list. The list covers all requests up
to half a second after the line. The stream continues meanwhile.
"""

import contextlib
import os
import select
import socket
import sys
import time

INTERVAL = 0.02
# These are numbers of requests, so that a stall of this process does not use up a timeout.
LIMIT, MARGIN, TIMEOUT = 15_000, 25, 500


class Dns:
    QUESTION = b"\x08kube-dns\x0bkube-system\x03svc\x07cluster\x05local\0\0\1\0\1"

    def __init__(self, server):
        self.server = server
        self.sockets = []

    def send(self, number):
        is_new = number % 2 == 1 or not self.sockets
        if is_new:
            self.sockets.append(socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
            self.sockets[-1].connect((self.server, 53))
        query = number.to_bytes(2, "big") + b"\1\0\0\1\0\0\0\0\0\0" + self.QUESTION
        self.sockets[-1 if is_new else 0].send(query)

    def receive(self, client):
        """Returns the number of the query, or None for a response without records."""
        response = client.recv(1500)
        if client is not self.sockets[0]:
            self.sockets.remove(client)
            client.close()
        return int.from_bytes(response[:2], "big") if response[7] > 0 else None


class Arp:
    # ARP has no request ID, and two nodes may reply to one request. So each request has its own sender address in
    # 198.18.0.0/16, which the reply echoes.
    SENDERS = bytes([198, 18])

    def __init__(self, address, mac):
        self.address, self.mac = socket.inet_aton(address), bytes.fromhex(mac.replace(":", ""))
        link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK)
        link.bind(("eth0", 0x0806))
        self.sockets = [link]

    def send(self, number):
        link = self.sockets[0]
        own = link.getsockname()[4]
        header = b"\xff" * 6 + own + bytes.fromhex("0806 0001 0800 06 04 0001")
        link.send(header + own + self.SENDERS + number.to_bytes(2, "big") + bytes(6) + self.address)

    def receive(self, link):
        """Returns the number of the request, or None for any other frame."""
        frame = link.recv(1500)
        is_reply = frame[20:32] == b"\0\2" + self.mac + self.address and frame[38:40] == self.SENDERS
        return int.from_bytes(frame[40:42], "big") if is_reply else None


def main():
    protocol = {"dns": Dns, "arp": Arp}[sys.argv[1]](*sys.argv[2:])
    pending, report_up_to = set(), None
    for number in range(LIMIT):
        pending.add(number)
        # After an error, such as an ICMP port unreachable, the request stays pending.
        with contextlib.suppress(OSError):
            protocol.send(number)
        until = time.monotonic() + INTERVAL
        while (left := until - time.monotonic()) > 0:
            for ready in select.select([sys.stdin, *protocol.sockets], [], [], left)[0]:
                if ready is not sys.stdin:
                    with contextlib.suppress(OSError):
                        pending.discard(protocol.receive(ready))
                elif os.read(ready.fileno(), 64):
                    report_up_to = number + MARGIN
                else:
                    return
        if report_up_to is not None and number >= report_up_to:
            lost = sorted(it for it in pending if it <= report_up_to)
            if not lost or number >= report_up_to + TIMEOUT:
                print(lost, flush=True)
                report_up_to = None


main()
