"""The first process of a machine (see machines.py), in new namespaces: lays the machine out, says so, and stays.

It ends if its standard input closes before "stay" was said: nothing outlives an interrupted start. Its arguments, the
cluster's folder and the machine's name, are there for others to find it by.
"""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

# Programs find these as the host has them. What they write goes to the machine's folder, and survives a reboot.
COPIED = ["etc", "opt", "usr", "var"]
# The kubelet writes these sysctls, which have no namespace. It gets copies, so that the host keeps its values.
GLOBAL_SYSCTLS = [
    "kernel/keys/root_maxbytes",
    "kernel/keys/root_maxkeys",
    "kernel/panic",
    "kernel/panic_on_oops",
    "vm/overcommit_memory",
    "vm/panic_on_oom",
]


def mount(*arguments):
    """Like mount(8)."""
    subprocess.run(["mount", *arguments], check=True)


def control_groups():
    """The hierarchies that are mounted: kind, mount point, options."""
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        mounted, filesystem = line.split(" - ")
        kind, _, options = filesystem.split(" ")
        if kind in ("cgroup", "cgroup2"):
            yield kind, Path(mounted.split(" ")[4]), [o for o in options.split(",") if o != "rw"]


def lay_out(disk):
    """Mounts what is this machine's own, and starts its network."""
    # Volumes of pods are seen in their containers when they are mounted later.
    mount("--make-rshared", "/")
    groups = list(control_groups())
    subprocess.run(["umount", "--recursive", "/sys"], check=True)
    mount("-t", "sysfs", "sysfs", "/sys")
    if [at for _, at, _ in groups] != [Path("/sys/fs/cgroup")]:
        mount("-t", "tmpfs", "-o", "mode=755", "cgroup", "/sys/fs/cgroup")
    for kind, at, options in groups:
        at.mkdir(exist_ok=True)
        mount("-t", kind, *(["-o", ",".join(options)] if options else []), kind, str(at))
        # Where there are containers, no process may be in the group above them (version 2 of control groups).
        (at / "programs").mkdir(exist_ok=True)
    mount("-t", "bpf", "bpf", "/sys/fs/bpf")
    mount("-t", "tmpfs", "-o", "mode=755", "run", "/run")
    for name in COPIED:
        own, work = disk / name, disk / f"{name}.work"
        own.mkdir(parents=True, exist_ok=True)
        # A volatile overlay never waits for the host's disk, and needs a new work directory for each mount.
        shutil.rmtree(work, ignore_errors=True)
        work.mkdir()
        mount("-t", "overlay", "-o", f"volatile,lowerdir=/{name},upperdir={own},workdir={work}", "overlay", f"/{name}")
    for name in GLOBAL_SYSCTLS:
        sysctl, copy = Path("/proc/sys", name), Path("/run", name.replace("/", "."))
        if sysctl.exists():
            copy.write_text(sysctl.read_text())
            mount("--bind", copy, sysctl)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def main():
    """Lives."""
    lay_out(Path(*sys.argv[1:3], "disk"))
    # Whose parent has ended is this process's child; the kernel forgets such a child when it ends.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    print("ready", flush=True)
    if sys.stdin.readline() != "stay\n":
        return
    quiet = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1, 2):
        os.dup2(quiet, stream)
    while True:
        signal.pause()


if __name__ == "__main__":
    main()
