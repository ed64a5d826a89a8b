"""Creates and deletes pods, Services, policies and Ingresses, and checks that they take effect."""

import contextlib
import itertools
import socket
import threading
import time

import objects
from load import dns_query, echo_once
from sandbox import background, open_socket, step, wait_for
from servers import serve


def resolves(client, name, ip):
    with open_socket(client.name, socket.SOCK_DGRAM) as sock:
        sock.settimeout(1)
        sock.sendto(b"id" + dns_query(name), (objects.DNS_IP, 53))
        return socket.inet_aton(ip) in sock.recv(2048)


def await_service(cluster, name, ip):
    """Waits until the client on every node resolves a Service and connects to it."""
    for node in cluster.nodes:
        client = node.pods["client"]
        wait_for(
            f"Service {name} on node {node.name}",
            lambda it=client: resolves(it, name, ip) and echo_once(it.name, (ip, objects.ECHO_PORT), 1),
        )


class Churn:
    def __init__(self, cluster, denied, random):
        self.cluster, self.denied, self.random = cluster, denied, random
        self.cycles = 0
        self.stopping = threading.Event()
        self.thread = background(self.churn)

    def churn(self):
        for number in itertools.count():
            if self.stopping.wait(0.5):
                return
            with step(f"churn-{number}"), contextlib.ExitStack() as undo:
                self.cycle(f"churn-{number}", f"10.96.3.{1 + number % 250}", undo)
                self.cycles += 1

    def cycle(self, name, ip, undo):
        """Creates one object of each kind, and registers its deletion with `undo`."""
        cluster, api = self.cluster, self.cluster.api

        def put(resource, item):
            api.put(resource, item)
            undo.callback(api.delete, resource, item["metadata"]["name"])

        put("networkpolicies", objects.policy(name, {"pod": name}))
        # An extra rule for the db pods changes their policies under the long-lived connections.
        if "db" in api.objects["networkpolicies"]:
            put("networkpolicies", objects.policy("db-extra", {"app": "db"}, self.random.randrange(1000, 2000)))
        pod = cluster.add_pod(name, self.random.choice(cluster.nodes), "churn")
        undo.callback(cluster.delete_pod, pod)
        for node in cluster.nodes:
            self.denied.send(pod, (node.pods["db"].ip, objects.ECHO_PORT), tcp=False)
        undo.callback(serve(pod))
        cluster.add_service(name, ip, pod)
        undo.callback(cluster.delete_service, name)
        put("ingresses", objects.ingress(name))
        await_service(cluster, name, ip)
        time.sleep(1)

    def stop(self):
        self.stopping.set()
        self.thread.join()
