"""Installs, upgrades and uninstalls Viaduct with Helm, by the commands of docs/install.md."""

import json
import shutil
import tomllib

import suites
import viaduct
from machines import Failure, wait_for
from nodes import PLUGINS

UPGRADED_TAG = "upgraded"
AGENTS = ("-n", "viaduct", "get", "pods", "--selector=app.kubernetes.io/name=viaduct")
build_image = viaduct.build_image


def program():
    """Returns the path of Helm."""
    if not (path := shutil.which("helm")):
        raise Failure("helm is not in PATH: run this command through ./dev, or install Helm")
    return path


def prepare():
    """Builds Viaduct, once Helm is known to be there."""
    program()
    viaduct.prepare()


def run(cluster, verb, *arguments, version=viaduct.TODAY):
    """Runs a Helm command on the release, and returns its output."""
    chart = [cluster.folder / version.name / "chart"] if verb in ("install", "upgrade") else []
    kubeconfig = f"--kubeconfig={cluster.folder / 'keys/admin.conf'}"
    return cluster.control.run(program(), verb, "viaduct", *chart, "-n", "kube-system", kubeconfig, *arguments)


def values(cluster):
    """Returns values for the features only: the agents detect everything else."""
    chosen = dict(cluster.values)
    switches = {
        "afXdp": cluster.af_xdp,
        "services": cluster.proxy == "viaduct",
        "ingress": cluster.proxy == "viaduct",
        "dns": cluster.dns == "viaduct",
        "gossip": cluster.gossip,
        "nativeRouting": cluster.all_features,
        "gatewayAPI": cluster.all_features,
    }
    chosen |= {name: {"enabled": True} for name, enabled in switches.items() if enabled}
    if cluster.proxy == "viaduct":
        chosen["loadBalancer"] = {"enabled": True, "pools": viaduct.pools()}
    if cluster.release:
        chosen["image"] = {"tag": cluster.release.name}
    if cluster.af_xdp:
        # All nodes share a few CPUs, and the checks count the workers' packets.
        chosen["extraEnv"] = [{"name": "VIADUCT_MAX_QUEUE_WAIT_MS", "value": "8000"}]
    if cluster.memif_namespaces:
        chosen["memif"] = {"enabled": True, "namespaces": cluster.memif_namespaces}
    for setting in cluster.settings:
        try:
            ((table, keys),) = tomllib.loads(setting).items()
            chosen.setdefault("config", {}).setdefault(table, {}).update(keys)
        except (ValueError, TypeError) as error:
            raise Failure(f"{setting!r} is not of the form TABLE.KEY=VALUE") from error
    if "encryption" in chosen.get("config", {}):
        chosen["encryption"] = {"enabled": True, "mode": chosen["config"]["encryption"].pop("mode", "required")}
    return chosen


def start(cluster):
    """Installs Viaduct with one `helm install`."""
    version = cluster.release or viaduct.TODAY
    viaduct.provide_image(cluster, version)
    # The last node has no bpffs, as on kind, and no CNI plugins, not even loopback, as on k3s.
    cluster.nodes[-1].run("umount", "/sys/fs/bpf")
    cluster.nodes[-1].run("rm", "-r", PLUGINS)
    if cluster.all_features:
        suites.install_gateway_api(cluster)
    # With the default options, this is the README's command.
    path, chosen = cluster.folder / "values.json", values(cluster)
    path.write_text(json.dumps(chosen, indent=2))
    run(cluster, "install", *([f"--values={path}"] if chosen else []), version=version)
    viaduct.wait_for_agents(cluster)
    cluster.control.kubectl("-n", "viaduct", "exec", "ds/viaduct", "--", "viaduct", "status")


def apply(cluster, *arguments):
    """Upgrades the release, which also restores deleted objects, and waits for the agents."""
    run(cluster, "upgrade", "--reset-then-reuse-values", *arguments)
    viaduct.wait_for_agents(cluster)


def enable_services(cluster):
    """Makes the agents load-balance Services."""
    apply(cluster, "--set=services.enabled=true")


def gossip_keys(cluster):
    """Returns the Secret's data, which is empty without gossip."""
    query = ("get", "secret", "viaduct-gossip", "--ignore-not-found", "--output=jsonpath={.data}")
    return cluster.control.kubectl("-n", "viaduct", *query)


def await_image(cluster, image):
    """Waits for the agents, and checks that all of them run this image."""
    viaduct.wait_for_agents(cluster)
    query = "--output=jsonpath={.items[*].spec['initContainers','containers'][*].image}"
    images = cluster.control.kubectl(*AGENTS, query)
    if set(images.split()) != {image}:
        raise Failure(f"the agents have the images {images}, expected {image}")


def upgrade(cluster):
    """Upgrades to another image tag and another configuration, and checks that both take effect."""
    image = viaduct.image(cluster)
    new = f"{image.split(':')[0]}:{UPGRADED_TAG}"
    for node in cluster.nodes:
        node.run("ctr", "-n", "k8s.io", "images", "tag", image, new)
    keys = gossip_keys(cluster)
    apply(cluster, f"--set=image.tag={UPGRADED_TAG}", "--set=config.status_page.listen=127.0.0.1:7952")
    await_image(cluster, new)
    for node in cluster.nodes:
        node.run("curl", "--silent", "--show-error", "--fail", "--noproxy", "*", "http://127.0.0.1:7952/")
    if gossip_keys(cluster) != keys:
        raise Failure("the upgrade replaced the gossip keys")


def uninstall(cluster):
    """Removes Viaduct from drained nodes."""
    kubectl = cluster.control.kubectl
    apply(cluster, "--set=prepareUninstall=true")
    ingress = "--selector=app.kubernetes.io/name=viaduct-ingress"
    kubectl("-n", "viaduct", "wait", "--for=delete", "pod", ingress, "--timeout=60s")
    run(cluster, "uninstall")
    kubectl("annotate", "nodes", "--all", "viaduct/vtep-", "viaduct/refusals-")
    wait_for("the end of the agents", lambda: not kubectl("-n", "viaduct", "get", "pods", "--output=name"))
