"""The images that pods of the end-to-end specs ask for, made on the spot: no registry is asked. One archive has them all."""

import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from cache import CACHE, digest, missing, show
from programs import IN_IMAGES, build, module

DEBIAN = "bookworm"
PACKAGES = "bind9-dnsutils conntrack curl iperf iperf3 iproute2 iptables iputils-ping netcat-openbsd nftables nginx-light procps socat wget"
# What images of the specs' registries are named after here.
REGISTRY = "localhost/e2e"
# What containerd holds a pod's namespaces with.
PAUSE = f"{REGISTRY}/pause:here"
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
LAYERS = ["debian.tar", "own.tar"]
LAUNCHER = Path(__file__).with_name("agnhost.c")

# Entrypoint and arguments of the images, by the names that the specs have for them. They all have the same files.
IMAGES = {
    "agnhost": (["/agnhost"], ["pause"]),
    "busybox": (None, ["sh"]),
    "distroless-iptables": (None, ["sleep", "36000"]),
    "glibc-dns-testing": (None, ["sleep", "36000"]),
    "pause": (["/pause"], None),
    "nginx": (["nginx", "-g", "daemon off;"], None),
    "regression-issue-74839": (["/regression-issue-74839"], None),
}


def debian():
    """A small Debian with the tools that specs call, as an archive of files."""
    layer = CACHE / f"{DEBIAN}-{digest(PACKAGES)}.tar"
    with missing(layer) as new:
        if new:
            with tempfile.TemporaryDirectory(dir=CACHE) as root:
                include = PACKAGES.replace(" ", ",")
                show(
                    "a Debian for images",
                    ["debootstrap", "--variant=minbase", f"--include={include}", DEBIAN, root],
                    700,
                )
                Path(root).chmod(0o755)
                leave = [
                    "var/cache/apt/*",
                    "var/lib/apt/lists/*",
                    "usr/share/doc/*",
                    "usr/share/man/*",
                    "usr/share/locale/*",
                ]
                exclude = [f"--exclude=./{pattern}" for pattern in leave]
                subprocess.run(["tar", "-C", root, *exclude, "-cf", new, "."], check=True)
    return layer


def own_files(root, programs, source):
    """Puts what specs want beside Debian into the folder `root`."""
    for name, path in programs.items():
        shutil.copy2(path, root / name)
    (root / "agnhost-2").symlink_to("agnhost")
    (root / "uploads").mkdir()
    (root / "usr/local/bin").mkdir(parents=True)
    (root / "usr/local/bin/iperf").symlink_to("/usr/bin/iperf")
    for file in source.glob("test/images/agnhost/porter/localhost.*"):
        shutil.copy(file, root / file.name)
    (root / "agnhost").rename(root / "agnhost-itself")
    launcher = ["gcc", "-Os", "-static", "-o", root / "agnhost", LAUNCHER]
    subprocess.run(launcher, check=True)
    pause = ["gcc", "-Os", "-static", "-DVERSION=here", "-o", root / "pause", source / "build/pause/linux/pause.c"]
    subprocess.run(pause, check=True)
    root.chmod(0o755)


def named():
    """All images, by the names and versions that the specs ask for."""
    text = (module("kubernetes").source() / "test/utils/image/manifest.go").read_text()
    found = re.findall(r'Config\{list\.\w+, "([^"]+)", "([^"]+)"\}', text)
    return [("pause", "here"), *(image for image in found if image[0] in IMAGES)]


def latest(name):
    """The image of this name, as a pod asks for it."""
    return f"{REGISTRY}/{name}:{dict(reversed(named()))[name]}"


def archive():
    """The path of the archive, in the form of `docker save`."""
    programs = build(IN_IMAGES)
    kubernetes = module("kubernetes")
    path = CACHE / f"images-{kubernetes.version}-{digest(Path(__file__).read_bytes(), LAUNCHER.read_bytes(), *programs.values())}.tar"
    with missing(path) as new:
        if new:
            base, source = debian(), kubernetes.source()
            with tempfile.TemporaryDirectory(dir=CACHE) as folder:
                folder = Path(folder)
                (folder / "own").mkdir()
                own_files(folder / "own", programs, source)
                (folder / "debian.tar").symlink_to(base)
                pack(folder, {f"{REGISTRY}/{name}:{tag}": IMAGES[name] for name, tag in named()}, new)
    return path


def small(programs, images):
    """The path of an archive of images that have nothing but these programs. `images`: which of them each image runs, by its name."""
    path = CACHE / f"images-small-{digest(Path(__file__).read_bytes(), *programs.values(), *images.items())}.tar"
    with missing(path) as new:
        if new:
            with tempfile.TemporaryDirectory(dir=CACHE) as folder:
                folder = Path(folder)
                (folder / "own").mkdir()
                for name, program in programs.items():
                    shutil.copy2(program, folder / "own" / name)
                pack(folder, {image: ([f"/{name}"], None) for image, name in images.items()}, new)
    return path


def system(programs, images):
    """Returns the path of an archive of Debian images with these programs in PATH. `images` maps each name to its program."""
    path = CACHE / f"images-system-{digest(Path(__file__).read_bytes(), *programs.values(), *images.items())}.tar"
    with missing(path) as new:
        if new:
            with tempfile.TemporaryDirectory(dir=CACHE) as folder:
                folder = Path(folder)
                (folder / "own/usr/local/bin").mkdir(parents=True)
                for name, program in programs.items():
                    shutil.copy2(program, folder / "own/usr/local/bin" / name)
                (folder / "debian.tar").symlink_to(debian())
                pack(folder, {image: ([name], None) for image, name in images.items()}, new)
    return path


def pack(folder, images, path):
    """Writes the archive `path`. All images have the files of `own` in this folder, on top of `debian.tar` if it is there; `images`:
    entrypoint and arguments by name."""
    subprocess.run(["tar", "-C", folder / "own", "-cf", folder / "own.tar", "."], check=True)
    layers = [layer for layer in LAYERS if (folder / layer).exists()]
    sums = subprocess.run(["sha256sum", *layers], cwd=folder, text=True, capture_output=True, check=True).stdout
    files = {"type": "layers", "diff_ids": [f"sha256:{line.split()[0]}" for line in sums.splitlines()]}
    about = {"architecture": module("kubernetes").go("env", "GOARCH").strip(), "os": "linux", "rootfs": files}
    manifest = []
    for number, (name, (entrypoint, arguments)) in enumerate(images.items()):
        runs = {"Env": [f"PATH={PATH}"], "Entrypoint": entrypoint, "Cmd": arguments}
        (folder / f"{number}.json").write_text(json.dumps(about | {"config": runs}))
        manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": layers})
    (folder / "manifest.json").write_text(json.dumps(manifest))
    names = [file.name for file in folder.iterdir() if file.is_file()]
    subprocess.run(["tar", "-C", folder, "--dereference", "-cf", path, *names], check=True)
