"""HTTP/1 peers that show and control every byte.

http_wire.py serve ADDRESS: a backend on port 9000. The path selects a canned response. Any other
path returns the request's header and decoded body. `/last` returns the latest such request.

http_wire.py send TEXT: sends TEXT to the ingress, and prints all data until the connection closes.

http_wire.py each SOURCE: sends each line of stdin, a JSON string, from SOURCE to port 7080 on a new
connection. Prints the data as a JSON string, up to the close or a pause after a complete response.

http_wire.py steady HOST CLIENTS: keep-alive clients send requests to port 7080 until stdin has a
line. Prints the count of each status and error as JSON."""

import collections
import contextlib
import http.client
import json
import re
import socket
import socketserver
import sys
import threading
import time

INGRESS = ("127.0.0.1", 7080)
OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n"
SWITCH = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: %s\r\n\r\n"
CANNED = {
    b"/chunked": CHUNKED + b"0\r\n\r\n",
    b"/trailers": CHUNKED + b"0\r\ngrpc-status: 7\r\n\r\n",
    b"/hops": OK + b"Connection: X-Hop\r\nX-Hop: 1\r\nKeep-Alive: timeout=5\r\nProxy-Connection: x\r\n"
    b"Proxy-Authenticate: Basic\r\nUpgrade: h2\r\nETag: kept\r\nContent-Length: 0\r\n\r\n",
    b"/many": OK + b"X-Many: 1\r\n" * 200 + b"Content-Length: 0\r\n\r\n",
    b"/head": OK + b"ETag: head\r\nContent-Length: 5\r\n\r\n",
    b"/hints": b"HTTP/1.1 103 Early Hints\r\n\r\n" + OK + b"ETag: hints\r\nContent-Length: 0\r\n\r\n",
    b"/unasked": SWITCH % b"websocket",
    b"/h2c": SWITCH % b"h2c",
}


class Backend(socketserver.StreamRequestHandler):
    last = b""

    def handle(self):
        is_reused = False
        while head := b"".join(iter(self.line, b"")):
            path = head.split()[1]
            fields = dict(it.split(b": ", 1) for it in head.lower().splitlines()[1:])
            if path == b"/early":
                self.wfile.write(b"HTTP/1.1 413 Too Large\r\nContent-Length: 0\r\n\r\n")
            request = head + b"\r\n" + self.body(fields)
            if path == b"/stale" and is_reused:
                return
            if path in (b"/truncated", b"/stalled"):
                self.wfile.write(CHUNKED)
                time.sleep(60 if path == b"/stalled" else 0)
                return
            if path == b"/exec" and b"upgrade" in fields:
                self.wfile.write(SWITCH % fields[b"upgrade"])
                self.wfile.write(self.rfile.readline().upper())
                return
            if path != b"/last":
                Backend.last = request
            if path != b"/early":
                said = Backend.last if path == b"/last" else request
                self.wfile.write(CANNED.get(path) or OK + b"Content-Length: %d\r\n\r\n%s" % (len(said), said))
            is_reused = True

    def line(self):
        line = self.rfile.readline()
        return line if line.strip() else b""

    def body(self, fields):
        if b"transfer-encoding" not in fields:
            return self.rfile.read(int(fields.get(b"content-length", 0)))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        return body


def serve(address: str) -> None:
    server = socketserver.ThreadingTCPServer((address, 9000), Backend)
    server.daemon_threads = True
    print("ready", flush=True)
    server.serve_forever()


def send(text: str) -> None:
    with socket.create_connection(("127.0.0.1", 80), 30) as connection:
        connection.sendall(text.encode())
        sys.stdout.buffer.write(connection.makefile("rb").read())


def is_complete(response: bytes) -> bool:
    """Returns whether the header and the body have arrived. After a 101, the first byte counts."""
    head, end, body = response.partition(b"\r\n\r\n")
    length = re.search(rb"(?im)^content-length: *(\d+)", head)
    return bool(end) and len(body) >= int(length[1] if length else head.startswith(b"HTTP/1.1 101 "))


def each(source: str) -> None:
    print("ready", flush=True)
    for line in sys.stdin:
        response = b""
        with socket.create_connection(INGRESS, 10, (source, 0)) as connection, contextlib.suppress(OSError):
            connection.sendall(json.loads(line).encode("latin-1"))
            while data := connection.recv(1 << 16):
                response += data
                connection.settimeout(0.5 if is_complete(response) else 10)
        print(json.dumps(response.decode("latin-1")), flush=True)


def steady(host: str, clients: str) -> None:
    stop, outcomes = threading.Event(), []

    def run() -> None:
        connection = http.client.HTTPConnection(*INGRESS, timeout=20)
        while not stop.is_set():
            try:
                connection.request("GET", "/", headers={"host": host})
                response = connection.getresponse()
                response.read()
                outcomes.append(str(response.status))
            except (OSError, http.client.HTTPException) as error:
                outcomes.append(repr(error))
                connection.close()

    threads = [threading.Thread(target=run) for _ in range(int(clients))]
    for thread in threads:
        thread.start()
    print("ready", flush=True)
    sys.stdin.readline()
    stop.set()
    for thread in threads:
        thread.join()
    print(json.dumps(collections.Counter(outcomes)))


{"serve": serve, "send": send, "each": each, "steady": steady}[sys.argv[1]](*sys.argv[2:])
