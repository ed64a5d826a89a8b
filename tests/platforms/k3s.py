"""k3s with its own containerd, kube-proxy and SQLite datastore, built from its Go module."""

import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import images
import programs
from base import Platform, pause_archive
from cache import CACHE, missing, show
from machines import Failure, wait_for
from nodes import NETWORKS, PLUGINS, Node

from control import ADDRESSES

programs.MODULES["k3s"] = "github.com/k3s-io/k3s"
# The tags of k3s's scripts/build, without Docker, AppArmor and libseccomp.
TAGS = "ctrd netcgo osusergo providerless urfave_cli_no_docs sqlite_omit_load_extension no_cri_dockerd"
# Only the standard library is optimised, because k3s has 4,000 packages.
BUILD = ["go", "build", "-v", "-tags", TAGS, "-gcflags=all=-N -l -dwarf=false", "-gcflags=std=-l -dwarf=false"]
STAMPS = (
    "github.com/k3s-io/k3s/pkg/version.Version",
    "k8s.io/client-go/pkg/version.gitVersion",
    "k8s.io/component-base/version.gitVersion",
)
DATA = Path("/var/lib/rancher/k3s")
# The disk is the host's, and may be nearly full.
KUBELET = ["fail-cgroupv1=false", "image-gc-high-threshold=100", "eviction-hard=memory.available<100Mi"]
# The settings of platforms/k3s.yaml, then those of a machine without a registry.
SERVER = {
    "flannel-backend": "none",
    "disable-network-policy": True,
    # Not the default, so the agents must detect it.
    "cluster-cidr": "10.52.0.0/16",
    "disable": ["local-storage", "metrics-server", "servicelb", "traefik"],
    "system-default-registry": "localhost",
}
# Not every machine may lower an OOM score.
CONTAINERD = "version = 3\n[plugins.'io.containerd.cri.v1.runtime']\nrestrict_oom_score_adj = true\n"
CONTAINERD_TEMPLATE = 'imports = ["/etc/rancher/containerd.toml"]\n{{ template "base" . }}\n'


def build():
    """Builds k3s and its containerd shim unless they are cached, and returns their directory."""
    module = programs.module("k3s")
    with missing(module.built / "bin") as new:
        if new:
            with tempfile.TemporaryDirectory(dir=CACHE) as folder:
                source = Path(shutil.copytree(module.source(), Path(folder, "k3s")))
                subprocess.run(["chmod", "-R", "u+w", source], check=True)
                shutil.copytree(source / "manifests", source / "pkg/deploy/embed", dirs_exist_ok=True)
                version = re.search(r"k3s-io/kubernetes (v[\d.]+)", (source / "go.mod").read_text())[1]
                flags = "-ldflags=-s -w" + "".join(f" -X {stamp}={version}+k3s" for stamp in STAMPS)
                # k3s starts only if this names the toolchain that built it.
                flags += f" -X {module.named}/pkg/version.UpstreamGolang={module.go('env', 'GOVERSION').strip()}"
                packages = ("./cmd/server", "github.com/containerd/containerd/v2/cmd/containerd-shim-runc-v2")
                environment = dict(os.environ, CGO_ENABLED="1", CGO_CFLAGS="-O0 -DSQLITE_ENABLE_DBSTAT_VTAB=1")
                shutil.rmtree(new, ignore_errors=True)
                show(f"k3s {version}", [*BUILD, flags, "-o", f"{new}/", *packages], 4100, cwd=source, env=environment)
                (new / "server").rename(new / "k3s")
                for name in ("containerd", "ctr"):
                    (new / name).symlink_to("k3s")
    return module.built / "bin"


def coredns_archive(program):
    """Returns an archive of CoreDNS, under the name in k3s's manifest."""
    manifest = (programs.module("k3s").source() / "manifests/coredns.yaml").read_text()
    name = re.search(r'%\{SYSTEM_DEFAULT_REGISTRY\}%(.+)"', manifest)[1]
    return images.small({"coredns": program}, {f"localhost/{name}": "coredns"})


class K3sNode(Node):
    """A machine that has only k3s, runc and iptables: no CNI plugins, and no bpffs."""

    def launch(self, control, binaries, archives, role, config):
        self.connect(control)
        self.run("umount", "/sys/fs/bpf")
        self.run("rm", "-rf", NETWORKS, PLUGINS, "/etc/rancher", "/var/lib/kubelet", "/etc/resolv.conf")
        self.write("/etc/resolv.conf", f"nameserver {ADDRESSES[0]}\n")
        # containerd cannot stack layers on the machine's /var, which is an overlay.
        (self.folder / "data/agent/images").mkdir(parents=True)
        self.run("mount", "--mkdir", "--bind", self.folder / "data", DATA)
        self.run("ln", "-sf", *binaries.iterdir(), "/usr/local/bin")
        self.run("ln", "-s", *archives, DATA / "agent/images")
        self.write("/etc/rancher/containerd.toml", CONTAINERD)
        self.write(DATA / "agent/etc/containerd/config-v3.toml.tmpl", CONTAINERD_TEMPLATE)
        config = config | {"pause-image": images.PAUSE, "kubelet-arg": KUBELET}
        # The size of the conntrack table belongs to the host.
        config["kube-proxy-arg"] = ["conntrack-max-per-core=0"]
        self.write("/etc/rancher/k3s/config.yaml", json.dumps(config))
        self.daemon("k3s", "env", "-i", f"PATH={images.PATH}", f"HOME={self.folder}", "k3s", role)

    def await_success(self, what, machine, *command):
        """Waits until a command succeeds on a machine, for as long as this node's k3s runs."""

        def done():
            time.sleep(2)
            if not self.succeeds("pgrep", "^k3s"):
                raise Failure(f"k3s exited on {self.name}:\n{self.log('k3s').read_text()[-2000:]}")
            return machine.succeeds(*command)

        wait_for(what, done, 600, self.log("k3s"))

    def import_images(self, archive):
        self.run("/usr/local/bin/ctr", "images", "import", archive)


class K3s(Platform):
    """A server and an agent."""

    def create(self):
        binaries = build()
        built = programs.build({name: programs.RUNNING[name] for name in ("kubectl", "coredns")})
        archives = (pause_archive(), coredns_archive(built["coredns"]))
        self.start_control(built)
        server, agent = K3sNode(self.folder, 1), K3sNode(self.folder, 2)
        self.nodes = [server, agent]
        token, url = {"token": os.urandom(16).hex()}, f"https://{server.addresses[0]}:6443"
        proxy = {"disable-kube-proxy": self.proxy == "viaduct"}
        server.launch(self.control, binaries, archives, "server", SERVER | token | proxy)
        agent.launch(self.control, binaries, archives, "agent", token | {"server": url})
        kubeconfig = "/etc/rancher/k3s/k3s.yaml"
        server.await_success("the kubeconfig", server, "test", "-s", kubeconfig)
        (self.folder / "keys").mkdir(mode=0o700)
        text = server.run("cat", kubeconfig).replace("https://127.0.0.1:6443", url)
        (self.folder / "keys/admin.conf").write_text(text)
        for node in self.nodes:
            query = self.control.kubectl_command("get", "node", node.name)
            node.await_success(f"the Node {node.name}", self.control, *query)
