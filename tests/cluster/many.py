"""many.py KEYS KIND COUNT: makes so many Node objects that have no machine, pods on the first thousand of these, or services with
ten endpoints each that nobody answers for. Run in the machine `control`; KEYS has the cluster's keys."""

import http.client
import json
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from control import API_SERVER

KEYS, KIND, COUNT = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
AT_ONCE = 16
ENDPOINTS = 10
NODES = 1000
TLS = ssl.create_default_context(cafile=KEYS / "ca.crt")
TLS.load_cert_chain(KEYS / "admin.crt", KEYS / "admin.key")


def node(number):
    """A node with a /24 of 100.64.0.0/10, whose tunnels end behind the gateway."""
    high, low = divmod(number, 256)
    address = f"10.{128 + high}.{low}.1"
    vtep = {"addresses": [address], "vni": 1, "port": 8472, "mac": f"02:ff:00:00:{high:02x}:{low:02x}"}
    prefix = f"100.{64 + high}.{low}.0/24"
    yield "/api/v1/nodes", {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {
            "name": f"many-{number}",
            "annotations": {"viaduct/vtep": json.dumps(vtep), "kwok.x-k8s.io/node": "fake"},
        },
        "spec": {"podCIDR": prefix, "podCIDRs": [prefix], "unschedulable": True},
        "status": {"addresses": [{"type": "InternalIP", "address": address}]},
    }


def pod(number):
    """A pod that is on its node from the beginning."""
    yield "/api/v1/namespaces/default/pods", {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": f"many-{number}", "labels": {"app": f"many-{number % 100}"}},
        "spec": {
            "nodeName": f"many-{number % NODES}",
            "automountServiceAccountToken": False,
            "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "main", "image": "none"}],
        },
    }


def service(number):
    """A service, and its endpoints in 100.64.0.0/10."""
    name = f"many-{number}"
    yield "/api/v1/namespaces/default/services", {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": name},
        "spec": {"ports": [{"port": 80}]},
    }
    high, low = divmod(number, 256)
    yield "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4",
        "ports": [{"port": 8080}],
        "endpoints": [{"addresses": [f"100.{64 + high}.{low}.{last}"]} for last in range(1, ENDPOINTS + 1)],
    }


def make(numbers):
    """Makes what has these numbers over one connection."""
    api = http.client.HTTPSConnection(API_SERVER.removeprefix("https://"), context=TLS)
    for number in numbers:
        for path, made in {"nodes": node, "pods": pod, "services": service}[KIND](number):
            api.request("POST", path, json.dumps(made), {"Content-Type": "application/json"})
            answer = api.getresponse()
            said = answer.read()
            if answer.status not in (201, 409):
                sys.exit(f"{path}, {number}: {answer.status} {said.decode()}")


with ThreadPoolExecutor(AT_ONCE) as threads:
    list(threads.map(make, (range(start, COUNT, AT_ONCE) for start in range(AT_ONCE))))
