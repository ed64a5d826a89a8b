"""Checks deploy/admission.yaml with an agent's token. Every request is a dry run."""

import json
from typing import Any

from control import API_SERVER

POLICY = "viaduct-own-node"
FLANNEL = "flannel.alpha.coreos.com/"


def metadata(**fields: object) -> dict[str, object]:
    """Returns a patch of a Node's metadata."""
    return {"metadata": fields}


def condition(kind: str, **fields: str) -> dict[str, object]:
    """Returns a patch of one condition of a Node."""
    return {"status": {"conditions": [{"type": kind, **fields}]}}


VTEP = metadata(annotations={"viaduct/vtep": "{}"})
NO_NETWORK = condition("NetworkUnavailable", status="True", reason="ViaductIsNotReady")
MIGRATION = (
    "backend-data",
    "backend-type",
    "backend-v6-data",
    "kube-subnet-manager",
    "public-ip",
    "public-ipv6",
)
# Patches of the agent's own Node, each with its subresource.
ALLOWED = [
    ("", VTEP),
    ("", metadata(annotations={FLANNEL + name: "changed" for name in MIGRATION})),
    ("", metadata(annotations={"viaduct/vtep": None})),
    ("/status", NO_NETWORK),
]
DENIED = [
    ("", metadata(annotations={"example.com/note": "added"})),
    ("", metadata(labels={"example.com/role": "added"})),
    ("", metadata(labels={"kubernetes.io/hostname": None})),
    ("", metadata(finalizers=["example.com/added"])),
    ("", {"spec": {"unschedulable": True}}),
    ("/status", metadata(labels={"example.com/role": "added"})),
    ("/status", {"status": {"capacity": {"pods": "1"}}}),
    ("/status", {"status": {"addresses": None}}),
    ("/status", condition("Ready", status="Unknown")),
    ("/status", condition("Ready", **{"$patch": "delete"})),
]


def send(cluster: Any, token: str, path: str, patch: object) -> str:
    """Patches a Node. Returns "allowed", "denied" by the policy, or any other error's message."""
    # `kubectl patch` reads the object first, which the agent may not do.
    reply = cluster.control.run(
        *("curl", "--silent", "--show-error", "--max-time", "20", "--noproxy", "*"),
        *("--cacert", cluster.folder / "keys" / "ca.crt"),
        *("--header", f"Authorization: Bearer {token}"),
        *("--header", "Content-Type: application/strategic-merge-patch+json"),
        *("--request", "PATCH", "--data", json.dumps(patch)),
        f"{API_SERVER}/api/v1/nodes/{path}?dryRun=All",
    )
    answer = json.loads(reply)
    if answer["kind"] == "Node":
        return "allowed"
    message = str(answer["message"])
    # An expression that cannot be evaluated denies too, but with another message.
    return "denied" if POLICY in message and "an agent may" in message else message


def check(cluster: Any) -> list[str]:
    """Returns the requests that got the wrong verdict."""
    kubectl = cluster.control.kubectl
    own, *others = (node.name for node in cluster.nodes)
    agents = ("--selector=app.kubernetes.io/name=viaduct", f"--field-selector=spec.nodeName={own}")
    pod = kubectl("-n", "viaduct", "get", "pods", *agents, "--output=jsonpath={.items[0].metadata.name}")
    create = ("-n", "viaduct", "create", "token", "viaduct")
    tokens = {
        own: kubectl(*create, "--bound-object-kind=Pod", f"--bound-object-name={pod}").strip(),
        "no node": kubectl(*create).strip(),
    }
    cases = [(own, own + part, patch, "allowed") for part, patch in ALLOWED]
    cases += [(own, own + part, patch, "denied") for part, patch in DENIED]
    cases += [(own, other + part, patch, "denied") for other in others[:1] for part, patch in ALLOWED]
    cases.append(("no node", own, VTEP, "denied"))
    return [
        f"token of {holder}, nodes/{path}, {json.dumps(patch)}: expected {wanted}, got {got}"
        for holder, path, patch, wanted in cases
        if (got := send(cluster, tokens[holder], path, patch)) != wanted
    ]
