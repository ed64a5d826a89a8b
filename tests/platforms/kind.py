"""kind with podman, and a node image made of Debian, kind's own files and the test cluster's programs."""

import json
import shutil
import subprocess
import tempfile
from pathlib import Path

import images
import kubeadm
import programs
from base import Platform, pause_archive
from cache import CACHE, digest, missing, show
from first import GLOBAL_SYSCTLS

from control import ADDRESSES

programs.MODULES["kind"] = "sigs.k8s.io/kind"
IMAGE = "localhost/kind/node:here"
# The files that this test adds to kind's.
FILES = Path(__file__).with_name("kind-node")
PACKAGES = "conntrack,containerd,containernetworking-plugins,iproute2,iptables,jq,kmod,nftables,procps,runc,systemd"
# A node is a privileged container, so it must not run a getty, trim disks or set the host's sysctls.
EXCLUDED = ["etc/systemd/system/*.wants/*", "usr/lib/sysctl.d/*", "*/systemd-binfmt.service", "var/cache/apt/*"]
UNITS = ("containerd", "kubelet", "undo-mount-hacks")
CNI_PLUGINS = ("host-local", "loopback", "portmap", "ptp")

# The machine has no systemd, shares /dev/shm with the host, and may not raise resource limits.
PODMAN = """[containers]
default_ulimits = ["nofile=16384:16384", "nproc=16384:16384"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
[network]
network_backend = "netavark"
"""
STORAGE = """[storage]
driver = "overlay"
graphroot = "{root}"
runroot = "/run/containers/storage"
"""
CONTAINERD = f"""[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{images.PAUSE}"
restrict_oom_score_adj = true
"""


def debian():
    """Returns a tar file of Debian with systemd and containerd."""
    path = CACHE / f"kind-{images.DEBIAN}-{digest(PACKAGES, *EXCLUDED)}.tar"
    with missing(path) as new:
        if new:
            with tempfile.TemporaryDirectory(dir=CACHE) as root:
                bootstrap = ["debootstrap", "--variant=minbase", f"--include={PACKAGES}", images.DEBIAN, root]
                show("a Debian for kind's nodes", bootstrap, 650)
                Path(root).chmod(0o755)
                exclude = [f"--exclude=./{pattern}" for pattern in EXCLUDED]
                subprocess.run(["tar", "-C", root, *exclude, "-cf", new, "."], check=True)
    return path


def build_image(folder, built):
    """Writes a node image like that of kind's images/base/Dockerfile, and returns its archive."""
    root = folder / "own"
    shutil.copytree(programs.module("kind").source() / "images/base/files", root)
    shutil.copytree(FILES, root, dirs_exist_ok=True)
    subprocess.run(["chmod", "-R", "755", root], check=True)
    (root / "kind/version").write_text(kubeadm.tag(built, "kube-apiserver"))
    (root / "kind/patches").mkdir()
    etcd = {"spec": {"containers": [{"name": "etcd", **kubeadm.ETCD_PROBES}]}}
    (root / "kind/patches/etcd.json").write_text(json.dumps(etcd))
    for directory in ("etc/kubernetes/manifests", "etc/systemd/system/multi-user.target.wants", "opt/cni/bin"):
        (root / directory).mkdir(parents=True)
    (root / "usr/bin").mkdir()
    for name in ("kubeadm", "kubelet", "kubectl"):
        shutil.copy(built[name], root / "usr/bin")
    for name in CNI_PLUGINS:
        (root / "opt/cni/bin" / name).symlink_to(f"/usr/lib/cni/{name}")
    for name in UNITS:
        (root / f"etc/systemd/system/multi-user.target.wants/{name}.service").symlink_to(f"../{name}.service")
    (root / "usr/local/bin/containerd").symlink_to("/usr/bin/containerd")
    (folder / "debian.tar").symlink_to(debian())
    images.pack(folder, {IMAGE: (["/usr/local/bin/entrypoint", "/kind/bin/boot"], GLOBAL_SYSCTLS)}, folder / "image")
    return folder / "image"


def configuration(built, proxy):
    """Returns the configuration of platforms/kind.yaml, plus what a machine without a registry needs."""

    def node(role, *archives):
        mounts = [{"hostPath": str(it), "containerPath": f"/kind/images/{it.name}"} for it in archives]
        return {"role": role, "extraMounts": mounts}

    shared = (pause_archive(), kubeadm.archive(built, kubeadm.ADDONS))
    # On a busy machine, a leader would lose its lease and exit.
    no_election = {"extraArgs": {"leader-elect": "false"}}
    patches = [
        {
            "kind": "ClusterConfiguration",
            "imageRepository": kubeadm.REPOSITORY,
            "etcd": {"local": {"imageTag": kubeadm.tag(built, "etcd")}},
            "dns": {"imageTag": kubeadm.tag(built, "coredns")},
            "controllerManager": no_election,
            "scheduler": no_election,
        },
        {"kind": "InitConfiguration", "patches": {"directory": "/kind/patches"}},
        {"kind": "KubeletConfiguration", "failCgroupV1": False},
    ]
    return {
        "kind": "Cluster",
        "apiVersion": "kind.x-k8s.io/v1alpha4",
        "networking": {"disableDefaultCNI": True, "kubeProxyMode": "none" if proxy == "viaduct" else proxy},
        "nodes": [
            node("control-plane", *shared, kubeadm.archive(built, kubeadm.CONTROL_PLANE)),
            node("worker", *shared),
        ],
        "kubeadmConfigPatches": [json.dumps(patch) for patch in patches],
        "containerdConfigPatches": [CONTAINERD],
    }


class Container:
    """A node of kind. It is not a machine, so it has no first process."""

    first = None

    def __init__(self, cluster, name):
        self.cluster = cluster
        self.name = name

    def run(self, *command):
        return self.cluster.control.run("podman", "exec", self.name, *command)

    def import_images(self, archive):
        self.cluster.kind("load", "image-archive", archive, f"--nodes={self.name}")


class Kind(Platform):
    """A control-plane node and a worker, as containers in the machine `control`."""

    def kind(self, *arguments, **options):
        """Runs kind, without the caller's proxy settings, which it would pass to the nodes."""
        environment = (f"PATH={images.PATH}", f"HOME={self.folder}", "KIND_EXPERIMENTAL_PROVIDER=podman")
        return self.control.run("env", "-i", *environment, self.control.program("kind"), *arguments, **options)

    def create(self):
        built = programs.build(programs.RUNNING | {"kind": ("kind", "sigs.k8s.io/kind")})
        config = json.dumps(configuration(built, self.proxy))
        self.start_control(built)
        host = self.control
        host.run("rm", "-rf", "/etc/containers/networks", "/etc/resolv.conf")
        host.write("/etc/resolv.conf", f"nameserver {ADDRESSES[0]}\n")
        host.write("/etc/containers/containers.conf", PODMAN)
        host.write("/etc/containers/storage.conf", STORAGE.format(root=host.folder / "containers"))
        # kind mounts this directory, which a kernel without modules lacks.
        host.run("mkdir", "-p", "/lib/modules")
        with tempfile.TemporaryDirectory(dir=self.folder) as folder:
            host.run("podman", "load", "--input", build_image(Path(folder), built))
        kubeconfig = f"--kubeconfig={self.folder / 'keys/admin.conf'}"
        self.kind("create", "cluster", "--retain", f"--image={IMAGE}", "--config=-", kubeconfig, input=config)
        self.nodes = [Container(self, name) for name in self.kind("get", "nodes").split()]
