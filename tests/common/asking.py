"""Questions over TCP connections, each of which is answered by the server's own address.

  answer ADDRESS PORT        answers all
  ask ADDRESS PORT SECONDS   asks one question after the other; says how many were answered in a second
  greet ADDRESS PORT         says one byte over each connection, and ends it
  meet ADDRESS PORT SECONDS  opens one such connection after the other; says how many in a second
"""

import socket
import socketserver
import struct
import sys
import time


class Answers(socketserver.BaseRequestHandler):
    def handle(self):
        self.request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while self.request.recv(64):
            self.request.sendall(address.encode())


class Server(socketserver.ThreadingTCPServer):
    address_family = socket.AF_INET6 if ":" in sys.argv[2] else socket.AF_INET
    allow_reuse_address = daemon_threads = True
    request_queue_size = 256


def connect():
    connection = socket.create_connection((address, port), timeout=5)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def answer(connection, until):
    connection.settimeout(max(0.001, until - time.monotonic()))
    try:
        return connection.recv(64).decode()
    except OSError:
        return ""


def send(connection):
    try:
        connection.sendall(b"question")
    except OSError:
        pass


role, address, port = sys.argv[1], sys.argv[2], int(sys.argv[3])
if role == "answer":
    with Server((address, port), Answers) as server:
        print("ready", flush=True)
        server.serve_forever()
elif role == "greet":
    with socket.create_server((address, port), backlog=1024) as server:
        print("ready", flush=True)
        while True:
            connection, _ = server.accept()
            try:
                connection.send(b"x")
            except OSError:
                pass
            connection.close()
elif role == "meet":
    count, begin = 0, time.monotonic()
    while (now := time.monotonic()) < begin + float(sys.argv[4]):
        with socket.create_connection((address, port), timeout=5) as connection:
            # Without TIME_WAIT, which would take all ports.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            count += len(connection.recv(1))
    print(round(count / (now - begin)), flush=True)
elif role == "ask":
    seconds, connection = float(sys.argv[4]), connect()
    count, begin = 0, time.monotonic()
    while (now := time.monotonic()) < begin + seconds:
        send(connection)
        count += bool(answer(connection, now + 5))
    print(round(count / (now - begin)), flush=True)
