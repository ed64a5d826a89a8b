"""Machines of a cluster: process trees with namespaces of their own: processes, mounts, network, names, control groups.

Programs in a machine find the usual places (/etc, /run, /var/lib, /sys/fs/bpf) and have them for themselves. A machine
ends with its first process: the kernel then ends all others, and with them go mounts, interfaces and pins of BPF. The
process table alone says which machines there are, so that none is forgotten.
"""

import os
import signal
import subprocess
import sys
import time
import zlib
from pathlib import Path

FIRST = Path(__file__).with_name("first.py")
GROUPS = Path("/sys/fs/cgroup")

# Entering leaves a process in the control groups of the one that enters.
ENTER = """for group in /sys/fs/cgroup/programs /sys/fs/cgroup/*/programs; do
    [ ! -d "$group" ] || echo $$ >"$group/cgroup.procs"
done; exec "$@\""""
DAEMON = 'name=$1; shift; echo $$ >"/run/$name.pid"; exec "$@"'


class Failure(Exception):
    """Something that a person has to know; its text says what."""


def wait_for(what, condition, seconds=60, log=None):
    """Waits until `condition` is true, and returns what it said."""
    end = time.monotonic() + seconds
    while not (said := condition()):
        if time.monotonic() > end:
            tail = "".join("\n  " + line for line in log.read_text(errors="replace").splitlines()[-15:]) if log else ""
            raise Failure(f"{what}: not within {seconds} seconds" + (f"; the end of {log}:{tail}" if log else ""))
        time.sleep(0.1)
    return said


def first_processes(cluster):
    """The machines of the cluster that has this folder: their first processes, as the host numbers them, by name."""
    found = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                words = (entry / "cmdline").read_bytes().decode(errors="replace").split("\0")
            except OSError:  # It has ended.
                continue
            # The program that made the namespaces has the same words, further back.
            if words[1:3] == [str(FIRST), str(cluster)]:
                found[words[3]] = int(entry.name)
    return found


def group_names(cluster):
    """What the names of the control groups of a cluster's machines begin with."""
    return f"viaduct-{zlib.crc32(str(cluster).encode()):08x}-"


def groups_of(cluster, machine=""):
    """The control groups of a cluster's machines, or of one. Others come and go meanwhile, which os.walk does not mind."""
    names = group_names(cluster)
    for folder, inside, _ in os.walk(GROUPS):
        found = [name for name in inside if name.startswith(names)]
        inside[:] = set(inside) - set(found)
        yield from (Path(folder, name) for name in found if machine in ("", name.removeprefix(names)))


def end_machines(cluster, machine=""):
    """Ends all machines of a cluster, or one, whoever started them, and what interrupted ones have left."""
    ended = {name: pid for name, pid in first_processes(cluster).items() if machine in ("", name)}
    for pid in ended.values():
        os.kill(pid, signal.SIGKILL)
    for name, pid in ended.items():
        wait_for(f"the end of {name}", lambda p=pid: not alive(p))
    for group in groups_of(cluster, machine):
        # The deepest first. Groups are busy for some moments after their processes have ended.
        for folder, _, _ in os.walk(group, topdown=False):
            wait_for(f"the end of {folder}", lambda f=folder: removed(f))


def alive(pid):
    """Whether a process has not ended yet; its parent may not have noticed."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


def removed(group):
    """Removes a control group, if nothing is in it."""
    try:
        os.rmdir(group)
    except FileNotFoundError:
        pass
    except OSError:
        return False
    return True


class Machine:
    """One machine of the cluster that has the folder `cluster`."""

    def __init__(self, cluster, name):
        self.cluster = cluster
        self.name = name
        self.folder = cluster / name
        self.first = None

    def pid(self):
        """The first process, as the host numbers it."""
        if (pid := first_processes(self.cluster).get(self.name)) is None:
            raise Failure(f"there is no machine {self.name}: ./dev cluster up starts a cluster")
        return pid

    def start(self):
        """Starts it. It ends with this process until `stay` is called. It keeps the files of an earlier boot."""
        self.folder.mkdir(parents=True, exist_ok=True)
        groups = [self._make_group(line) for line in Path("/proc/self/cgroup").read_text().splitlines()]

        def join():
            for group in groups:
                (group / "cgroup.procs").write_text("0")

        namespaces = ["--mount", "--pid", "--fork", "--mount-proc", "--net", "--uts", "--ipc", "--cgroup"]
        with self.log("first").open("w") as log:
            self.first = subprocess.Popen(
                ["unshare", *namespaces, "--kill-child", sys.executable, FIRST, self.cluster, self.name],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,  # An interrupt from the keyboard is for this process, which tidies up.
                preexec_fn=join,
            )
        if self.first.stdout.readline() != "ready\n":
            raise Failure(f"machine {self.name} did not start:\n{self.log('first').read_text()}")
        # cgroup v2 gives the kubelet's groups no controllers while their parent has processes.
        for group in groups:
            for pid in (self.first.pid, self.pid()):
                (group / "programs/cgroup.procs").write_text(str(pid))
        self.run("hostname", self.name)

    def _make_group(self, line):
        """Its control group in one hierarchy, below this process's own: limits hold for all. `line` is of /proc/self/cgroup."""
        _, controllers, own = line.split(":", 2)
        hierarchy = GROUPS / (controllers.removeprefix("name=") or "unified")
        if not hierarchy.is_dir():
            # Only version 2 is there; it forbids groups beside processes, except at the root.
            hierarchy, own = GROUPS, "/"
        group = hierarchy / own.lstrip("/") / (group_names(self.cluster) + self.name)
        group.mkdir(exist_ok=True)
        if controllers == "cpuset":
            (group / "cgroup.clone_children").write_text("1")
            for name in ("cpuset.cpus", "cpuset.mems"):
                (group / name).write_text((group.parent / name).read_text())
        return group

    def stay(self):
        """From now on it outlives this process."""
        self.first.stdin.write("stay\n")
        self.first.stdin.close()

    def command(self, *command):
        """The command that runs `command` in the machine."""
        return ["nsenter", "--target", str(self.pid()), "--all", "--", "sh", "-c", ENTER, "sh", *map(str, command)]

    def run(self, *command, **options):
        """Runs a command in the machine until it ends; a failure is an error with what the command said."""
        done = subprocess.run(self.command(*command), text=True, capture_output=True, check=False, **options)
        if done.returncode != 0:
            raise Failure(f"{' '.join(map(str, command))}, in {self.name}: {(done.stderr or done.stdout).strip()}")
        return done.stdout

    def succeeds(self, *command):
        """Whether a command succeeds."""
        return subprocess.run(self.command(*command), capture_output=True, check=False).returncode == 0

    def daemon(self, name, *command):
        """Starts a program that stays; what it says is in `log(name)`."""
        with self.log(name).open("a") as log:
            command = self.command("setsid", "--fork", "sh", "-c", DAEMON, "sh", name, *command)
            subprocess.run(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)

    def stop(self, name):
        """Ends a program that `daemon` has started."""
        pid = self.run("cat", f"/run/{name}.pid").strip()
        self.run("kill", pid)
        wait_for(f"the end of {name} of {self.name}", lambda: not self.succeeds("kill", "-0", pid))

    def write(self, path, text):
        """Writes a file of the machine's own."""
        self.run("sh", "-c", 'mkdir -p "$(dirname "$1")"; cat >"$1"', "sh", path, input=text)

    def program(self, name):
        """A program that the cluster was started with."""
        return self.cluster / "bin" / name

    def log(self, name):
        """Where the program of this name says what it does."""
        return self.folder / f"{name}.log"
