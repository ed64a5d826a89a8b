"""./dev test cluster: a Deployment whose pods talk to each other, then ten of the end-to-end specs."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import admission
import bgp_router
import chart
import domain_rules
import e2e
import helm
import images
import ingress
import interrupted
import migration_check
import reboot
import removal
import restarts
import shop


def deployment(cluster):
    """Lets each pod of a Deployment, and other pods that talk, ask all others, and the Deployment's service by name; returns
    who did not get an answer."""
    kubectl = cluster.control.kubectl
    manifest = Path(__file__).with_name("deployment.yaml").read_text()
    kubectl("apply", "-f", "-", input=manifest.replace("@IMAGE@", images.latest("agnhost")))
    kubectl("rollout", "status", "deployment", "hello", "--timeout=120s")
    pods = json.loads(kubectl("get", "pods", "--selector=talks=yes", "--output=json"))["items"]
    names = {pod["metadata"]["name"] for pod in pods}
    nodes = {pod["spec"]["nodeName"] for pod in pods}
    print(f"Deployment: {len(pods)} pods on {len(nodes)} nodes", flush=True)

    def probe(pod):
        addresses = [ip["ip"] for other in pods for ip in other["status"]["podIPs"]]
        urls = [f"http://[{ip}]:8080/hostname" if ":" in ip else f"http://{ip}:8080/hostname" for ip in addresses]
        # By name, in the family that is asked for.
        # With any network, a connection to a Service fails until kube-proxy has programmed its endpoints.
        urls += [f"{family} --retry 5 --retry-delay 1 --retry-all-errors http://hello/hostname" for family in ("-4", "-6")]
        ask = "curl --silent --max-time 5"
        script = "".join(f"{ask} {url} || {ask} --write-out '%{{errormsg}}' {url}; echo;" for url in urls)
        answers = kubectl("exec", pod["metadata"]["name"], "--", "sh", "-c", script).splitlines()
        return [
            f"{pod['metadata']['name']}: {url}: {answer}"
            for url, answer in zip(urls, answers, strict=True)
            if answer not in names
        ]

    # A pod without Services needs minutes to give up.
    with ThreadPoolExecutor(len(pods)) as beside:
        bad = [line for lines in beside.map(probe, pods) for line in lines]
    kubectl("delete", "deployment,service", "hello")
    if len(nodes) != len(cluster.nodes):
        bad.append(f"pods run on {len(nodes)} of {len(cluster.nodes)} nodes only")
    return bad


def specs(results):
    """Results by what was looked at, each a list of what was wrong, as specs."""
    return [e2e.Spec(text, "failed" if bad else "passed", "\n".join(bad)) for text, bad in results.items()]


def domains(cluster):
    """Runs the check of policies with domain names, and returns its spec."""
    return specs({"domainNames and toFQDNs are enforced, also across a restart": domain_rules.check(cluster)})


def bgp(cluster):
    """Runs the check of BGP, and returns its spec."""
    return specs({"IPs announced by BGP survive a restart, a rolling update and a drain": bgp_router.check(cluster)})


def generated_policies(cluster):
    """Runs the check of the map and of `policy generate`, and returns its spec."""
    return specs({"generated policies allow a shop's connections, and the map shows the denied": shop.check(cluster)})


def disturbed(cluster):
    """Routers that say that somebody has changed their firewall table, though nobody does."""
    kubectl = cluster.control.kubectl
    pods = kubectl("-n", "viaduct", "get", "pods", "--selector=app.kubernetes.io/name=viaduct", "--output=name").split()
    logs = {pod: kubectl("-n", "viaduct", "logs", pod) for pod in pods}
    said = [f"{pod}: {line}" for pod, log in logs.items() for line in log.splitlines() if "by another program" in line]
    return said if logs else ["there are no routers"]


def check(cluster, network, conformance):
    """Runs all; returns the exit code. What is about Viaduct's own pods is left out with another network."""
    results = {
        "an interrupted start leaves nothing": interrupted.check(f"{cluster.folder.name}-interrupted"),
        "pods of a Deployment reach each other": deployment(cluster),
    }
    if network == "viaduct":
        results["an agent's token changes only its own fields of its own Node"] = admission.check(cluster)
        results["the API server accepts the manifest and the kustomization"] = chart.dry_run(cluster)
        results["check --migrate reads the cluster"] = migration_check.check(cluster)
        results |= restarts.check(cluster)
    if cluster.proxy == "viaduct":
        results["an Ingress is reached from outside"] = ingress.check(cluster)
    upstream = e2e.run(cluster, "conformance", "" if conformance else e2e.any_of(e2e.SHORT))
    passed = sum(spec.state == "passed" for spec in upstream)
    expected = e2e.CONFORMANCE_COUNT if conformance else len(e2e.SHORT)
    results[f"{expected} conformance specs pass"] = [] if passed == expected else [f"{passed} passed"]
    results = specs(results) + upstream
    if network == "viaduct":
        results += specs({"nobody changes the routers' firewall tables": disturbed(cluster)})
        results += domains(cluster) + bgp(cluster) + generated_policies(cluster) if cluster.network is helm else []
        results += specs({"pods and Services work after a reboot without kube-proxy": reboot.check(cluster, deployment)})
        results += specs({"an uninstallation leaves nothing": removal.check(cluster)})
    return e2e.summary(results)
