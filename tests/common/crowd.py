"""Datagrams to many pods.

crowd.py hear PORT NAMESPACE...   prints "ready", then for each line of its input how many of these network namespaces have heard one;
                                  each family counts
crowd.py say PORT ADDRESS...      sends one to each address, again and again
crowd.py flood PORT ADDRESS...    the same without a pause; prints "ready" first

Senders end after ten minutes.
"""

import ctypes
import os
import select
import socket
import sys
import time

CLONE_NEWNET = 0x40000000
LONGEST_S = 600


def hear(port, *namespaces):
    libc = ctypes.CDLL(None, use_errno=True)
    sockets, heard = [], set()
    for name in namespaces:
        inside = os.open(f"/run/netns/{name}", os.O_RDONLY)
        if libc.setns(inside, CLONE_NEWNET):
            sys.exit(f"{name}: {os.strerror(ctypes.get_errno())}")
        os.close(inside)
        it = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        it.bind(("", int(port)))
        sockets.append(it)
    print("ready", flush=True)
    while True:
        for it in select.select([*sockets, sys.stdin], [], [])[0]:
            if it is not sys.stdin:
                _, (sender, *_) = it.recvfrom(64)
                heard.add((it, "." in sender))
            elif sys.stdin.readline():
                print(len(heard), flush=True)
            else:
                return


def send(port, addresses, pause):
    it = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    ends = [(address if ":" in address else f"::ffff:{address}", int(port)) for address in addresses]
    until = time.monotonic() + LONGEST_S
    while time.monotonic() < until:
        for end in ends:
            try:
                it.sendto(b"x", end)
            except OSError:
                pass  # Nobody has the address yet.
        if pause:
            time.sleep(pause)


def say(port, *addresses):
    send(port, addresses, 0.02)


def flood(port, *addresses):
    print("ready", flush=True)
    send(port, addresses, 0)


{"hear": hear, "say": say, "flood": flood}[sys.argv[1]](*sys.argv[2:])
