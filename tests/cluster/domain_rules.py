"""Checks policies with domain names against the cluster's DNS, which forwards to the machine `control`."""

import contextlib
import json

import helm
import images
import programs
import suites
import viaduct
from machines import Failure, wait_for

from control import SITES

NAMESPACE = "domain-rules"
PORT = 8088
# The kind, plural and scope of each of Cilium's CRDs.
CILIUM_KINDS = [
    ("CiliumNetworkPolicy", "ciliumnetworkpolicies", "Namespaced"),
    ("CiliumClusterwideNetworkPolicy", "ciliumclusterwidenetworkpolicies", "Cluster"),
    ("CiliumCIDRGroup", "ciliumcidrgroups", "Cluster"),
]
# Each policy, by the name of the pod that it selects.
POLICIES = {
    "domain-names": """apiVersion: policy.networking.k8s.io/v1beta1
kind: ClusterNetworkPolicy
metadata: {name: domain-names}
spec:
  tier: Admin
  priority: 10
  subject: {pods: {namespaceSelector: {}, podSelector: {matchLabels: {run: domain-names}}}}
  egress:
    - {action: Accept, to: [{pods: {namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}}]}
    - {action: Accept, to: [{domainNames: ["*.allowed.test"]}]}
    - {action: Deny, to: [{networks: [0.0.0.0/0, "::/0"]}]}
""",
    "to-fqdns": """apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: to-fqdns}
spec:
  endpointSelector: {matchLabels: {run: to-fqdns}}
  egress:
    - toEndpoints: [{matchLabels: {"k8s:io.kubernetes.pod.namespace": kube-system, k8s-app: kube-dns}}]
      toPorts: [{ports: [{port: "53", protocol: ANY}], rules: {dns: [{matchPattern: "*"}]}}]
    - toFQDNs: [{matchPattern: "*.allowed.test"}]
""",
}
CLUSTERWIDE_DENY = f"""apiVersion: cilium.io/v2
kind: CiliumCIDRGroup
metadata: {{name: first}}
spec: {{externalCIDRs: [{SITES["first.allowed.test"]}/32]}}
---
apiVersion: cilium.io/v2
kind: CiliumClusterwideNetworkPolicy
metadata: {{name: deny-first}}
spec:
  endpointSelector: {{matchLabels: {{run: to-fqdns}}}}
  egressDeny: [{{toCIDRSet: [{{cidrGroupRef: first}}]}}]
"""


def cilium_crd(kind, plural, scope):
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    version = {"name": "v2", "served": True, "storage": True, "schema": schema}
    names = {"kind": kind, "plural": plural}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.cilium.io"},
        "spec": {"group": "cilium.io", "scope": scope, "names": names, "versions": [version]},
    }


class Client:
    """A pod that one of the policies selects."""

    def __init__(self, cluster, name, node):
        self.control, self.name, self.node, self.faults = cluster.control, name, node, []
        spec = json.dumps({"spec": {"nodeName": node.name, "terminationGracePeriodSeconds": 0}})
        self.kubectl("run", name, f"--image={images.latest('agnhost')}", f"--overrides={spec}")
        self.kubectl("wait", "--for=condition=Ready", "pod", name, "--timeout=60s")

    def kubectl(self, *arguments, **options):
        return self.control.kubectl("-n", NAMESPACE, *arguments, **options)

    def output(self, command):
        return self.kubectl("exec", self.name, "--", "sh", "-c", f"{command} || true").strip()

    def reaches(self, host):
        host = f"[{host}]" if ":" in host else host
        return self.output(f"socat -u 'TCP:{host}:{PORT},connect-timeout=3' -") == "hello"

    def expect(self, when, allowed=(), denied=()):
        self.faults += [f"{when}: {it} is denied" for it in allowed if not self.reaches(it)]
        self.faults += [f"{when}: {it} is allowed" for it in denied if self.reaches(it)]

    def resolve(self, name, option):
        if (answer := self.output(f"dig +short +time=2 {name} {option}")) != SITES[name]:
            self.faults.append(f"dig {name} {option}: {answer!r}")

    def await_proxy(self):
        address = self.kubectl("get", "pod", self.name, "--output=jsonpath={.status.podIP}")
        script = 'nft list set inet viaduct "$0" | grep -qF "$1"'
        sets = (("dns_proxy_clients", f"{address} . "), ("dns_proxy_alive", "elements"))
        wait_for("the DNS proxy", lambda: all(self.node.succeeds("sh", "-c", script, *it) for it in sets))

    def check_enforcement(self):
        wait_for("a connection without a policy", lambda: self.reaches("denied.test"))
        self.kubectl("apply", "-f", "-", input=POLICIES[self.name])
        self.await_proxy()
        self.expect("before a lookup", denied=[SITES["first.allowed.test"], SITES["six.allowed.test"]])
        self.resolve("tcp.allowed.test", "+tcp")
        self.resolve("six.allowed.test", "AAAA")
        self.resolve("denied.test", "A")
        allowed = ["first.allowed.test", SITES["tcp.allowed.test"], SITES["six.allowed.test"]]
        self.expect("after a lookup", allowed, ["denied.test"])

    def check_clusterwide_deny(self):
        self.control.kubectl("apply", "-f", "-", input=CLUSTERWIDE_DENY)
        try:
            wait_for("the cluster-wide deny rule", lambda: not self.reaches("first.allowed.test"))
            self.expect("outside the CIDR group", ["late.allowed.test"])
        finally:
            self.control.kubectl("delete", "-f", "-", input=CLUSTERWIDE_DENY)


@contextlib.contextmanager
def without_agents(cluster):
    """Removes the agents from all nodes, by a selector that matches none."""

    def select(value):
        patch = json.dumps({"spec": {"template": {"spec": {"nodeSelector": {"stopped": value}}}}})
        cluster.control.kubectl("-n", "viaduct", "patch", "daemonset", "viaduct", f"--patch={patch}")

    select("yes")
    try:
        agents = ("-n", "viaduct", "get", "pods", "--selector=app.kubernetes.io/name=viaduct", "--output=name")
        wait_for("the end of the agents", lambda: not cluster.control.kubectl(*agents))
        yield
    finally:
        select(None)
        viaduct.wait_for_agents(cluster)


def run(cluster):
    nodes = suites.nodes(cluster)
    clients = [Client(cluster, name, node) for name, node in zip(POLICIES, (nodes[0], nodes[-1]), strict=True)]
    for client in clients:
        client.check_enforcement()
    learned, late = [SITES["first.allowed.test"], SITES["six.allowed.test"]], "late.allowed.test"
    # The node-local server stops with its agent, and such a cluster has no other.
    coredns = cluster.control.kubectl("-n", "kube-system", "get", "deployment", "coredns", "--ignore-not-found")
    with without_agents(cluster):
        for client in clients:
            if coredns:
                client.resolve(late, "A")
            client.expect("without an agent", learned, [SITES[late]])
    for client in clients:
        client.await_proxy()
        client.expect("after a restart", [*learned, late], ["denied.test"])
    clients[-1].check_clusterwide_deny()
    return [f"{client.name}: {fault}" for client in clients for fault in client.faults]


def check(cluster, steps=run):
    """Returns the faults. Needs an installation by Helm, and leaves the CRDs and `policies.cilium` on."""
    control, crd = cluster.control, cluster.folder / "cilium-crd.json"
    crd.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": [cilium_crd(*it) for it in CILIUM_KINDS]}))
    suites.install(cluster, [crd, *programs.module("policies").source().glob("config/crd/experimental/policy*.yaml")])
    helm.apply(cluster, "--set=policies.cilium=true")
    control.kubectl("create", "namespace", NAMESPACE)
    control.daemon("sites", "socat", "-U", f"TCP6-LISTEN:{PORT},fork,reuseaddr", "SYSTEM:echo hello")
    try:
        account = control.kubectl_command("-n", NAMESPACE, "get", "serviceaccount", "default")
        wait_for("the namespace's ServiceAccount", lambda: control.succeeds(*account))
        return steps(cluster)
    except Failure as failure:
        return [str(failure)]
    finally:
        control.stop("sites")
        control.kubectl("delete", "clusternetworkpolicy/domain-names", f"namespace/{NAMESPACE}", "--ignore-not-found")
