"""Runs a shop, generates its policies from its traffic, enforces them, and checks the map."""

import json
import subprocess

import everywhere
import images
import programs
import suites
import viaduct
from machines import Failure, wait_for

from control import SITES

PAYMENTS, PAYMENTS_PORT, NODE_PORT = "payments.example.com", 443, 30480
# Every server also listens on this port, which no client uses.
UNUSED_PORT = 9999
EXTERNAL_PORTS = (PAYMENTS_PORT, UNUSED_PORT)
# The namespace, kind, port and servers of each workload.
WORKLOADS = {
    "gateway": ("web", "DaemonSet", 8443, ["frontend"]),
    "frontend": ("web", "Deployment", 8080, ["catalog", "checkout"]),
    "catalog": ("shop", "Deployment", 3550, ["postgres"]),
    "checkout": ("shop", "Deployment", 5050, ["redis", PAYMENTS]),
    "report": ("shop", "CronJob", None, ["postgres"]),
    "postgres": ("data", "StatefulSet", 5432, []),
    "redis": ("data", "Deployment", 6379, []),
}
NAMESPACES = ("web", "shop", "data")
EXPECTED = {(client, server) for client, (*_, servers) in WORKLOADS.items() for server in servers}
PICTURE = viaduct.ROOT / "target" / "shop.svg"


def address(server):
    return f"{PAYMENTS}:{PAYMENTS_PORT}" if server == PAYMENTS else f"{server}.{WORKLOADS[server][0]}:80"


def connect(target):
    return f"socat -u 'TCP:{target},connect-timeout=4' - 2>/dev/null | grep -q hello"


def objects(name):
    namespace, kind, port, servers = WORKLOADS[name]
    metadata, labels = {"name": name, "namespace": namespace}, {"app": name}
    script = "; ".join(connect(address(it)) for it in servers) or "true"
    if port:
        listeners = (f"socat -U TCP6-LISTEN:{it},fork,reuseaddr 'EXEC:echo hello' &" for it in (port, UNUSED_PORT))
        script = f"{' '.join(listeners)} while sleep 2; do {script}; done"
    container = {"name": name, "image": images.latest("agnhost"), "command": ["sh", "-c", script]}
    pod = {"containers": [container], "terminationGracePeriodSeconds": 0}
    if kind == "CronJob":
        # Its pods have no labels of their own, and end after one connection.
        job = {"spec": {"template": {"spec": pod | {"restartPolicy": "Never"}}}}
        spec = {"schedule": "* * * * *", "suspend": True, "jobTemplate": job}
        return [{"apiVersion": "batch/v1", "kind": kind, "metadata": metadata, "spec": spec}]
    container["readinessProbe"] = {"tcpSocket": {"port": UNUSED_PORT}, "periodSeconds": 2}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    service = {"selector": labels, "ports": [{"port": 80, "targetPort": port}]}
    if name == "frontend":
        spec["replicas"] = 2
    if name == "gateway":
        service["type"], service["ports"][0]["nodePort"] = "NodePort", NODE_PORT
    return [
        {"apiVersion": "apps/v1", "kind": kind, "metadata": metadata, "spec": spec},
        {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service},
    ]


class Shop:
    def __init__(self, cluster):
        self.cluster, self.kubectl, self.faults = cluster, cluster.control.kubectl, []

    def apply(self, text):
        self.kubectl("apply", "-f", "-", input=text)

    def plugin(self, *words):
        done = subprocess.run(everywhere.command(self.cluster, *words), text=True, capture_output=True, check=False)
        if done.returncode:
            raise Failure(f"{' '.join(words)}: {done.stderr}")
        return done.stdout

    def generate(self, *flags):
        return {it: self.plugin("policy", "generate", "--namespace", it, *flags) for it in NAMESPACES}

    def links(self, verdict):
        """Returns the client, server and port of the shop's links with a verdict."""
        text = self.plugin("map", "--output=json", f"--verdict={verdict}", f"--namespace={','.join(NAMESPACES)}")
        if verdict == "denied":
            # Only a client that has resolved the name is shown with it.
            text = text.replace(SITES[PAYMENTS], PAYMENTS)
        return {(it["from"].split("/")[-1], it["to"].split("/")[-1], it["port"]) for it in json.loads(text)["links"]}

    def await_links(self, verdict, expected):
        try:
            wait_for("the map", lambda: expected <= self.links(verdict), 30)
        except Failure:
            self.faults.append(f"not {verdict} on the map: {sorted(expected - self.links(verdict))}")

    def pod(self, name):
        selector = "job-name=report-00000001" if name == "report" else f"app={name}"
        pods = json.loads(self.kubectl("-n", WORKLOADS[name][0], "get", "pods", "-l", selector, "-o", "json"))["items"]
        running = (it for it in pods if it["status"]["phase"] == "Running")
        return next((it for it in running if "deletionTimestamp" not in it["metadata"]), None)

    def reachable(self, client, targets):
        script = " ".join(f"({connect(it)} && echo {it}) &" for it in targets) + " wait"
        pod = wait_for(f"a pod of {client}", lambda: self.pod(client))["metadata"]
        return set(self.kubectl("-n", pod["namespace"], "exec", pod["name"], "--", "sh", "-c", script).split())

    def roll_out(self, *verbs):
        for verb in verbs:
            for name, (namespace, kind, port, _) in WORKLOADS.items():
                if port:
                    self.kubectl("-n", namespace, "rollout", *verb.split(), f"{kind}/{name}")

    def run_cron_job(self):
        def suspend(value):
            self.kubectl("-n", "shop", "patch", "cronjob/report", "-p", json.dumps({"spec": {"suspend": value}}))

        suspend(False)
        successes = ("-n", "shop", "get", "jobs", "--output=jsonpath={..succeeded}")
        wait_for("the CronJob's success", lambda: self.kubectl(*successes), 120)
        suspend(True)
        self.kubectl("-n", "shop", "delete", "jobs", "--all")

    def check_connections(self, when):
        for client, (_, _, port, servers) in WORKLOADS.items():
            if port and (targets := set(map(address, servers))):
                self.faults += [f"{when}: {client} to {it} fails" for it in targets - self.reachable(client, targets)]
        for node in ("10.90.0.1", "10.90.0.2") * 3:
            if not self.cluster.control.succeeds("sh", "-c", connect(f"{node}:{NODE_PORT}")):
                self.faults.append(f"{when}: the NodePort of {node} fails")

    def check_other_pairs(self):
        job = ("job", "report-00000001", f"--image={images.latest('agnhost')}", "--", "/agnhost", "pause")
        self.kubectl("-n", "shop", "create", *job)
        other = SITES["denied.test"]
        targets = {f"{other}:{PAYMENTS_PORT}": (other, PAYMENTS_PORT)}
        targets |= {f"{SITES[PAYMENTS]}:{it}": (PAYMENTS, it) for it in EXTERNAL_PORTS}
        for name, (_, _, port, _) in WORKLOADS.items():
            if port:
                targets |= {f"{self.pod(name)['status']['podIP']}:{it}": (name, it) for it in (port, UNUSED_PORT)}
        denied = set()
        for client in WORKLOADS:
            others = {
                target: (client, server, port)
                for target, (server, port) in targets.items()
                if server != client and (port == UNUSED_PORT or (client, server) not in EXPECTED)
            }
            self.faults += [f"{others[it]} is allowed" for it in self.reachable(client, others)]
            denied |= set(others.values())
        self.await_links("denied", denied)

    def check_domain_rules(self, manifest):
        """Applies the NetworkPolicies first, to show that only the domain rule allows the external server."""
        payments = address(PAYMENTS)
        self.apply("---\n".join(it for it in manifest.split("---\n") if "kind: NetworkPolicy" in it))
        wait_for("the removal of the ipBlock", lambda: not self.reachable("checkout", [payments]))
        self.apply(manifest)
        wait_for("the domain rule", lambda: self.reachable("checkout", [payments]))
        self.check_connections("with domain rules")
        others = [f"denied.test:{PAYMENTS_PORT}", f"{PAYMENTS}:{UNUSED_PORT}"]
        self.faults += [f"with domain rules: {it} is allowed" for it in self.reachable("checkout", others)]

    def check_proxy(self):
        """Draws the map with a kubectl that has no `exec`, so that only `kubectl proxy` can reach the agents."""
        control, wrapper = self.cluster.control, self.cluster.folder / "without-exec" / "kubectl"
        wrapper.parent.mkdir(exist_ok=True)
        wrapper.write_text(f'#!/bin/sh\n[ "$1" != exec ] && exec {control.program("kubectl")} "$@"\n')
        wrapper.chmod(0o755)
        environment = [f"PATH={wrapper.parent}:/bin", f"KUBECONFIG={self.cluster.folder / 'keys/admin.conf'}"]
        if not control.succeeds("env", *environment, viaduct.built() / "viaduct", "kubectl", "map", "--output=json"):
            self.faults.append("the map does not work through kubectl proxy")

    def draw(self):
        """Provokes a denied and an audited connection, and writes the picture of the README."""
        wait_for("enforcement", lambda: not self.reachable("frontend", [address("postgres")]))
        self.reachable("checkout", [address("catalog")])
        self.await_links("denied", {("frontend", "postgres", 5432)})
        self.await_links("audited", {("checkout", "catalog", 3550)})
        if wrong := {it[:2] for it in self.links("audited")} - {("checkout", "catalog"), ("frontend", "postgres")}:
            self.faults.append(f"the generated policies would deny {wrong}")
        PICTURE.write_text(self.plugin("map", "--output=svg", "--namespace=shop,data"))

    def run(self):
        items = [{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": it}} for it in NAMESPACES]
        items += [it for name in WORKLOADS for it in objects(name)]
        self.apply(json.dumps({"apiVersion": "v1", "kind": "List", "items": items}))
        self.roll_out("status --timeout=120s")
        self.run_cron_job()
        self.check_connections("without policies")
        self.check_proxy()
        # The job's only connection is older than the agents.
        viaduct.upgrade(self.cluster)
        enforced = self.generate("--enforce")
        PICTURE.with_suffix(".yaml").write_text("---\n".join(enforced.values()))
        self.apply("---\n".join(self.generate("--domains").values()))
        self.await_links("allowed", {("checkout", PAYMENTS, PAYMENTS_PORT)})
        by_name = self.generate("--enforce", "--domains")["shop"]
        self.apply(enforced["data"])
        self.draw()

        self.apply("---\n".join(enforced.values()))
        wait_for("enforcement", lambda: not self.reachable("checkout", [address("catalog")]))
        self.check_connections("with policies")
        self.roll_out("restart", "status --timeout=120s")
        self.run_cron_job()
        self.check_other_pairs()
        self.check_connections("with new pods")
        self.check_domain_rules(by_name)


def check(cluster):
    """Returns the faults."""
    control, shop = cluster.control, Shop(cluster)
    suites.install(cluster, list(programs.module("policies").source().glob("config/crd/experimental/policy*.yaml")))
    for port in EXTERNAL_PORTS:
        control.daemon(f"payments-{port}", "socat", "-U", f"TCP6-LISTEN:{port},fork,reuseaddr", "EXEC:echo hello")
    try:
        shop.run()
    except Failure as failure:
        shop.faults.append(str(failure))
    finally:
        for port in EXTERNAL_PORTS:
            control.stop(f"payments-{port}")
        control.kubectl("delete", "clusternetworkpolicies", "--selector=viaduct/generated-for")
        control.kubectl("delete", "namespace", *NAMESPACES, "--ignore-not-found")
    return shop.faults
