"""The servers in the pods: TCP and UDP echo, and HTTP."""

import contextlib
import socket

from objects import ECHO_PORT, HTTP_PORT
from sandbox import background, open_socket, shut_down


def echo(connection):
    with connection, contextlib.suppress(OSError):
        while data := connection.recv(65536):
            connection.sendall(data)


def respond(connection):
    with connection, connection.makefile("rb") as lines, contextlib.suppress(OSError):
        for line in lines:
            if line == b"\r\n":
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nsoak")


def accept(listener, handler):
    with listener, contextlib.suppress(OSError):
        while True:
            background(handler, listener.accept()[0])


def echo_datagrams(sock):
    with sock:
        while (received := sock.recvfrom(65536))[1]:
            with contextlib.suppress(OSError):
                sock.sendto(*received)


def serve(pod):
    """Starts a pod's servers, and returns a function that stops them."""
    sockets = [open_socket(pod.name, socket.SOCK_DGRAM)]
    sockets[0].bind(("", ECHO_PORT))
    background(echo_datagrams, sockets[0])
    for port, handler in [(ECHO_PORT, echo), (HTTP_PORT, respond)]:
        listener = open_socket(pod.name, socket.SOCK_STREAM)
        listener.bind(("", port))
        listener.listen(128)
        background(accept, listener, handler)
        sockets.append(listener)

    def stop():
        for sock in sockets:
            shut_down(sock)

    return stop
