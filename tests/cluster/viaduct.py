"""The network `viaduct`: what deploy/ installs, as any cluster gets it."""

import ipaddress
import json
import os
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from control import API_SERVER, PODS, POOL
from machines import Failure

ROOT = Path(__file__).resolve().parents[2]
PROFILE = "release" if os.environ.get("VIADUCT_RELEASE") else "debug"
PREBUILT = os.environ.get("VIADUCT_BINARIES")


def built():
    """Where the router and the plugin are: as tests have them, or as users do, for benches (VIADUCT_RELEASE=1)."""
    return Path(PREBUILT).resolve() if PREBUILT else ROOT / "target" / PROFILE


@dataclass(frozen=True)
class Version:
    """A state of the project that a cluster can have: its files, its programs, and what a cluster calls its copy of deploy/."""

    files: Path
    programs: Path
    name: str


TODAY = Version(ROOT, built(), "deploy")
# The changes to viaduct.toml that replace kube-proxy.
SERVICES = {
    '#servers = ["https://192.0.2.1:6443"]': f'servers = ["{API_SERVER}"]',
    "#services = true": "services = true",
}


def prepare():
    """Builds the programs, unless VIADUCT_BINARIES names a directory that has them."""
    if PREBUILT:
        return
    command = ["cargo", "build", "--locked", "--workspace", "--bins", "--examples"]
    command.append(f"--target-dir={ROOT / 'target'}")
    if PROFILE == "release":
        command.append("--release")
    if subprocess.run(command, cwd=ROOT, check=False).returncode != 0:
        raise Failure("viaduct was not built")


def start(cluster):
    """Installs the network on all nodes."""
    provide(cluster)
    apply(cluster)


def image(cluster, version=TODAY):
    """The image that a cluster's copy of deploy/ names."""
    said = (cluster.folder / version.name / "kustomization.yaml").read_text()
    return "localhost/viaduct:" + re.search(r"newTag: (\S+)", said)[1]


def build_image(cluster, version=TODAY):
    """Gives the cluster a copy of deploy/ with the image in it, unless it has one. Returns the image's archive."""
    folder = cluster.folder / version.name
    archive = folder / "image.tar"
    if archive.exists():
        return archive
    shutil.copytree(version.files / "deploy", folder, ignore=shutil.ignore_patterns("*.key"))
    if version != TODAY:
        # Both may have one number.
        number = image(cluster, version).split(":")[1]
        configure(cluster, "kustomization.yaml", {f"newTag: {number}": f"newTag: {version.name}"}, version)
    programs = [version.programs / "viaduct", version.programs / "viaduct-cni"]
    subprocess.run([folder / "image/build.sh", *programs, archive, image(cluster, version)], check=True)
    return archive


def provide_image(cluster, version=TODAY):
    """Gives the cluster a copy of deploy/, and its nodes the image."""
    archive = build_image(cluster, version)
    with ThreadPoolExecutor() as beside:
        list(beside.map(lambda node: node.import_images(archive), cluster.nodes))


def pools():
    """Returns the load-balancer pools."""
    # The Gateway API suite requests the last IPv4 address, so no other Service may be assigned it.
    first, *_, last, static = ipaddress.ip_network(POOL[0]).hosts()
    return [
        {"name": "switch", "addresses": [f"{first}-{last}", POOL[1]]},
        {"name": "static", "addresses": [f"{static}/32"], "auto": False},
    ]


def provide(cluster, version=TODAY):
    """Gives nodes the image, and the cluster a copy of deploy/ with the prefixes of its pods."""
    provide_image(cluster, version)
    folder = cluster.folder / version.name
    if version != TODAY:
        convert(folder / "viaduct.toml")
    chosen = dict(SERVICES) if cluster.proxy == "viaduct" else {}
    chosen |= {"#[dns]": "[dns]"} if cluster.dns == "viaduct" else {}
    balancer = "[load_balancer]\n"
    for pool in pools():
        balancer += "[[load_balancer.pools]]\n" + "".join(f"{key} = {json.dumps(it)}\n" for key, it in pool.items())
    chosen |= {"#[ingress]": "[ingress]"} if cluster.proxy == "viaduct" else {}
    chosen |= {"[kernel_fallback]": f"{balancer}\n[kernel_fallback]"} if cluster.proxy == "viaduct" else {}
    configure(cluster, "viaduct.toml", {'["10.244.0.0/16"]': json.dumps(PODS)} | chosen, version)
    if cluster.proxy == "viaduct":
        configure(cluster, "kustomization.yaml", {"#- ingress.yaml": "- ingress.yaml"}, version)
        # Earlier versions of deploy/ always have this role, or have no file for it.
        if "#- rbac-load-balancer.yaml" in (folder / "kustomization.yaml").read_text():
            configure(cluster, "kustomization.yaml", {"#- rbac-load-balancer": "- rbac-load-balancer"}, version)
    for setting in cluster.settings:
        choose(cluster, setting, version)
    if cluster.gossip:
        gossip(cluster, version)


def convert(path):
    """Gives a release's configuration today's names, by the changelog's command."""
    script = re.search(r"^sed -i.old -E '(.*?)'", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE | re.DOTALL)[1]
    subprocess.run(["sed", "-i", "-E", script, path], check=True)


def choose(cluster, setting, version):
    """Puts a setting, `table.key=value`, into the cluster's copy of the configuration."""
    said = re.fullmatch(r"(\w+)\.(\w+=.+)", setting)
    if not said:
        raise Failure(f"{setting!r} is not of the form TABLE.KEY=VALUE")
    path = cluster.folder / version.name / "viaduct.toml"
    head, text = f"[{said[1]}]\n", path.read_text()
    # TOML allows a key only once in a table.
    earlier = rf"^({re.escape(head)}(?:(?!\[).*\n)*?){said[2].split('=')[0]} *=.*\n"
    text = re.sub(earlier, r"\1", text, flags=re.MULTILINE)
    path.write_text(text.replace(f"\n{head}", f"\n{head}{said[2]}\n") if f"\n{head}" in text else f"{text}\n{head}{said[2]}\n")


def gossip(cluster, version):
    """Has nodes gossip, too: as docs/install.md says it."""
    folder, keys = cluster.folder / version.name, cluster.folder / "gossip"
    if not keys.exists():
        keys.mkdir()
        key = subprocess.run([built() / "viaduct", "key", "new"], check=True, capture_output=True).stdout
        (keys / "cluster.key").write_bytes(key)
        subprocess.run([built() / "viaduct", "ca", "new", keys / "authority.key"], check=True)
    shutil.copytree(keys, folder, dirs_exist_ok=True)
    for file, begin in (("viaduct.toml", "#[gossip]"), ("kustomization.yaml", "#secretGenerator:")):
        text = (folder / file).read_text()
        block = re.search(rf"{re.escape(begin)}\n(#.*\n)*", text)[0].split("#patches:")[0]
        configure(cluster, file, {block: re.sub("^#", "", block, flags=re.MULTILINE)}, version)


def configure(cluster, file, replace, version=TODAY):
    """Changes the cluster's copy of a file of deploy/: texts by what they are to replace."""
    path = cluster.folder / version.name / file
    text = path.read_text()
    for old, new in replace.items():
        if old not in text:
            raise Failure(f"{file} does not have {old!r}")
        text = text.replace(old, new)
    path.write_text(text)


def only_where_labelled(cluster):
    """Has it run on nodes alone that are labelled `pod-network=viaduct`."""
    configure(cluster, "kustomization.yaml", {"#patches:\n#  - ": "patches:\n  - "})


def apply(cluster, version=TODAY):
    """Installs the network, and waits until all nodes have it."""
    cluster.control.kubectl("apply", "-k", cluster.folder / version.name)
    wait_for_agents(cluster)


def enable_services(cluster):
    """Makes the agents load-balance Services."""
    configure(cluster, "viaduct.toml", SERVICES)
    apply(cluster)


def upgrade(cluster):
    """Replaces all agents."""
    cluster.control.kubectl("-n", "viaduct", "rollout", "restart", "daemonset", "viaduct")
    wait_for_agents(cluster)


def uninstall(cluster):
    """Removes Viaduct from drained nodes, as docs/install.md describes."""
    kubectl = cluster.control.kubectl
    configure(cluster, "viaduct.toml", {"[kernel_fallback]\n": '[kernel_fallback]\non_exit = "remove"\n'})
    apply(cluster)
    kubectl("-n", "viaduct", "delete", "ds/viaduct-ingress", "--cascade=foreground", "--ignore-not-found")
    for pod in kubectl("-n", "viaduct", "get", "pods", "--output=name").split():
        kubectl("-n", "viaduct", "exec", pod, "--", "viaduct", "uninstall-cni")
    kubectl("delete", "-k", cluster.folder / "deploy", "--ignore-not-found", "--timeout=120s")
    kubectl("annotate", "nodes", "--all", "viaduct/vtep-", "viaduct/refusals-")


def wait_for_agents(cluster):
    """Waits until every node has a ready agent of the current revision."""
    try:
        cluster.control.kubectl("-n", "viaduct", "rollout", "status", "daemonset", "viaduct", "--timeout=180s")
    except Failure as failure:
        said = cluster.control.kubectl("-n", "viaduct", "describe", "pods")
        logs = cluster.control.kubectl("-n", "viaduct", "logs", "daemonset/viaduct", "--tail=30")
        raise Failure(f"{failure}\n{said}\n{logs}") from failure
