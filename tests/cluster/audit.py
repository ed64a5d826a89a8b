"""./dev cluster audit: one agent's requests at its start and while it idles, from the API server's audit log."""

import collections
import json
import time
from datetime import datetime
from urllib.parse import parse_qsl, urlsplit

import suites
from conformance import table
from kubeadm import AUDIT_LOG
from machines import Failure

# Requests count towards the start for this long after the agent is ready.
SETTLING_SECONDS = 10
POD_NAME = "authentication.kubernetes.io/pod-name"


def row(event):
    """Returns the verb, resource, resourceVersion, status code and User-Agent of a request."""
    url, target = urlsplit(event["requestURI"]), event.get("objectRef", {})
    resource = "/".join(target[key] for key in ("resource", "subresource") if key in target) or url.path
    query = dict(parse_qsl(url.query))
    version = query.get("resourceVersion", "unset")
    if event["verb"] not in ("list", "watch"):
        version = ""
    elif version not in ("unset", "0"):
        version = "last seen"
    if "resourceVersionMatch" in query:
        version += f", {query['resourceVersionMatch']}"
    return event["verb"], resource, version, event["responseStatus"]["code"], event.get("userAgent", "none")


def report(cluster, minutes):
    """Replaces the last node's agent, waits, and prints a table of the new agent's requests."""
    kubectl, nodes = cluster.control.kubectl, suites.nodes(cluster)
    agent = ("--selector=app.kubernetes.io/name=viaduct", f"--field-selector=spec.nodeName={nodes[-1].name}")
    if not kubectl("-n", "viaduct", "delete", "pods", *agent, "--output=name"):
        raise Failure(f"{nodes[-1].name} has no agent: start the cluster with --network viaduct")
    kubectl("-n", "viaduct", "wait", "--for=create", "pods", *agent, "--timeout=60s")
    kubectl("-n", "viaduct", "wait", "--for=condition=Ready", "pods", *agent, "--timeout=180s")
    pod = kubectl("-n", "viaduct", "get", "pods", *agent, "--output=jsonpath={.items[0].metadata.name}")
    idle_from = time.time() + SETTLING_SECONDS
    print(f"{pod} is ready; waiting {minutes:g} minutes", flush=True)
    time.sleep(SETTLING_SECONDS + minutes * 60)

    # A watch is logged twice, when it starts and when it ends.
    events = {event["auditID"]: event for event in map(json.loads, nodes[0].run("cat", AUDIT_LOG).splitlines())}
    start, idle = collections.Counter(), collections.Counter()
    for event in events.values():
        if event["user"].get("extra", {}).get(POD_NAME) == [pod]:
            received = datetime.fromisoformat(event["requestReceivedTimestamp"]).timestamp()
            (start if received < idle_from else idle)[row(event)] += 1
    if not start:
        raise Failure(f"{AUDIT_LOG} on {nodes[0].name} has no request of {pod}")
    head = ["Verb", "Resource", "resourceVersion", "Status", "User-Agent", "Start", f"{minutes:g} idle minutes"]
    rows = [[*key, start[key], idle[key]] for key in sorted(start | idle)]
    print(table(head, [*rows, ["all", "", "", "", "", start.total(), idle.total()]]), end="")
