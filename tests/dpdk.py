"""./dev test dpdk: an unprivileged dpdk-testpmd on memif echoes the datagrams of a pod on another node.

It runs in a chroot of the files that `./dev test conformance --memif` puts in its image.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / it) for it in ("benches/datapath", "benches/scale")]
sys.path += [str(Path(__file__).resolve().with_name(it)) for it in ("soak", "cluster")]

import manifests
import testpmd
from agents import ViaductCluster
from harness import BINARIES, fail, run_confined, sandbox, soak

ROOT, LOG = soak.RUN / "testpmd", soak.RUN / "testpmd.log"
FLOWS = 32
# The seconds from an agent's start until its memif sockets should listen.
SOCKET_AIM = 2
# With buffers of 256 bytes, 214 bytes of payload fill exactly one.
SIZES = (1, 18, 213, 214, 215, 470, 471, 1000, 1421, 1422)


class DpdkCluster(ViaductCluster):
    """Two nodes with two workers each. Both pods have memif ports."""

    def __init__(self, name, settings=""):
        self.settings = f"{manifests.MEMIF_SETTINGS}\nworkers.count = 2\nworkers.max_pods = 4\n{settings}"
        super().__init__(name, settings=self.settings)

    def write_manifests(self, pods):
        for pod in pods:
            pod["metadata"]["annotations"] = {"viaduct/memif-ports": f"udp:{testpmd.PORT},udp:1024-1027,udp:6024"}
        super().write_manifests(pods)

    def memif(self):
        interfaces = self.report(self.nodes[1], "interfaces")["interfaces"]
        return next((it["memif"] for it in interfaces if it.get("memif")), {})

    @contextlib.contextmanager
    def application(self, command):
        user = ("chroot", f"--userspec={testpmd.USER}:{testpmd.USER}", "--groups=", ROOT)
        command = sandbox.inside(self.server, *user, *command)
        with LOG.open("w") as log:
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True)
        yield process
        os.killpg(process.pid, signal.SIGKILL)
        sandbox.wait_for("the disconnection", lambda: not self.memif().get("client"))

    def restart_agent(self, number):
        self.agents[1].send_signal(number)
        self.agents[1].wait()
        start = time.monotonic()
        self.agents[1] = self.start_agent(self.nodes[1], self.settings)
        while "@viaduct/memif" not in sandbox.run(*sandbox.inside(self.server, "ss", "-Hxl")):
            if time.monotonic() > start + sandbox.STEP_TIMEOUT:
                fail(f"the memif socket is not back after {number.name}")
            time.sleep(0.05)
        waited = time.monotonic() - start
        aim = f"aim {SOCKET_AIM} s: {'met' if waited <= SOCKET_AIM else 'MISSED'}"
        print(f"time: {self.name}: {number.name}: the socket is back {waited:.2f} s after the agent's start ({aim})")
        sandbox.wait_for("the memif socket", lambda: self.memif().get("listening"))

    def echo(self, sizes, timeout):
        """Sends one flow's datagrams, and fails unless each returns unchanged."""
        with sandbox.open_socket(self.client, socket.SOCK_DGRAM) as client:
            client.settimeout(timeout)
            client.connect((self.server_ip, testpmd.PORT))
            for payload in map(os.urandom, sizes):
                try:
                    client.send(payload)
                    if client.recv(2048) != payload:
                        fail(f"a datagram of {len(payload)} bytes was changed")
                except OSError as error:
                    fail(f"a datagram of {len(payload)} bytes: {error}: {self.memif()}")
        return True

    def check(self, title: str, queues: int = testpmd.QUEUES) -> None:
        start = time.monotonic()
        sandbox.wait_for("the first echo", lambda: self.echo([1], timeout=0.5))
        waited, before = time.monotonic() - start, self.memif()
        for _ in range(FLOWS):
            self.echo(SIZES, timeout=10)
        after, total = self.memif(), FLOWS * len(SIZES)
        counts = {it: after[it] - before[it] for it in ("rx_packets", "rx_ordinary", "tx_packets", "tx_ordinary")}
        ordinary = max(counts["rx_ordinary"], counts["tx_ordinary"])
        if min(counts["rx_packets"], counts["tx_packets"]) < total or ordinary > total / 2:
            fail(f"{title}: the counters of {total} round trips are {counts}")
        if sorted(after["rx_workers"]) != sorted([0, 1] * (queues // 2)):
            fail(f"{title}: the queues are not spread over the workers: {after}")
        print(f"ok: {self.name}: {title}: first echo after {waited:.1f} s, {counts}")


def check_pktgen(cluster):
    options = "-o json --engine memif --interface eth0 --receive eth0 --receive-hook memif --queues 2 --flows 4"
    options += f" --size imix --rate 200 --duration 1 --destination {cluster.server_ip}"
    command = ("setpriv", "--bounding-set=-all", "--inh-caps=-all", BINARIES / "viaduct", "pktgen", *options.split())
    report = json.loads(sandbox.run(*sandbox.inside(cluster.client, *command)))
    if not report["received"] or report["lost"] or report["foreign"]:
        fail(f"pktgen: {report}")
    print(f"ok: {cluster.name}: pktgen without capabilities: {report['received']} echoes")


def check_supervised(cluster):
    with cluster.application(testpmd.supervised()):
        cluster.check("four queues")
        check_pktgen(cluster)
        for number in (signal.SIGKILL, signal.SIGTERM):
            cluster.restart_agent(number)
            cluster.check(f"{testpmd.RESTART.name} after {number.name}")


def check_in_process(cluster):
    with cluster.application([*testpmd.command(buffer_size=256), "--interactive", "--auto-start"]) as process:
        cluster.check("chained buffers")
        # DPDK unmaps the rings at a disconnection, without waiting for the threads that poll them.
        os.write(process.stdin.fileno(), b"stop\n")
        sandbox.wait_for("testpmd to stop", lambda: LOG.read_text().count("testpmd>") > 1)
        cluster.restart_agent(signal.SIGKILL)
        os.write(process.stdin.fileno(), b"port stop 0\nport start 0\nstart\n")
        cluster.check("port stop and start after SIGKILL")


def check_options(cluster: DpdkCluster) -> None:
    with cluster.application([*testpmd.command(queues=16), "--stats-period=60"]):
        cluster.check("16 queues", queues=16)
    # DPDK does not seal its pool.
    with cluster.application([*testpmd.command(zero_copy=True), "--stats-period=60"]):
        sandbox.wait_for("the refusal", lambda: "set zero-copy=no" in (cluster.memif().get("last_disconnect") or ""))


def main():
    testpmd.install(ROOT)
    for name in ("dev", "proc", "sys"):
        sandbox.run("mount", "--no-mtab", "--bind", f"/{name}", ROOT / name)
    for name, settings in (("default", ""), ("af-xdp", "af_xdp.enabled = true")):
        cluster = DpdkCluster(name, settings)
        with cluster.resumed():
            check_supervised(cluster)
            check_in_process(cluster)
            check_options(cluster)


if __name__ == "__main__":
    run_confined(main)
