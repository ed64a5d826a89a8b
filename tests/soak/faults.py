"""Injects the faults, and defines the loss that each may cause."""

import errno
import math
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from random import Random

from churn import await_service
from flood import flood
from load import Loss
from objects import ALLOWED_IP
from sandbox import STEP_TIMEOUT, Failure, wait_for

KINDS = ["kill", "freeze", "restart", "link-down", "flush", "full-disk", "api-outage", "flood"]
# With encryption, these faults stop a node's traffic until the recovery, unless the kernel has WireGuard.
NEED_HANDSHAKES = ("kill", "freeze", "restart", "link-down")
# Seconds added to each documented duration, for scheduling delays.
SLACK = 0.5
# Seconds that a datagram sent before a fault may still be under way.
IN_FLIGHT = 0.25


@dataclass
class Allowance:
    """A period in which the lost datagrams that `covers` selects are expected."""

    start: float
    end: float
    covers: Callable[[Loss], bool]

    def excuses(self, loss):
        in_time = self.start - IN_FLIGHT <= loss.at <= self.end + SLACK
        return loss.kind in ("udp", "dns") and in_time and self.covers(loss)


@dataclass
class Fault:
    kind: str
    node: object
    seconds: float
    seed: int
    start: float = math.inf
    end: float = math.inf  # When the recovery was complete, or was given up.
    recovered: bool = False
    allowances: list = field(default_factory=list)

    def __str__(self):
        return self.kind if self.kind == "api-outage" else f"{self.kind} {self.node.name}"

    def inject(self, cluster, denied):
        """Causes the fault, and removes its cause again."""
        self.cluster, self.denied, self.start = cluster, denied, time.monotonic()
        getattr(self, self.kind.replace("-", "_"))()

    def await_recovery(self, cluster, load, number):
        """Waits until the agents are ready, every flow works, and every node applies new objects."""
        for node in cluster.nodes:
            node.await_ready()
        name, ip = f"recovery-{number}", f"10.96.4.{1 + number % 250}"
        cluster.add_service(name, ip, self.node.pods["db"])
        try:
            await_service(cluster, name, ip)
        finally:
            cluster.delete_service(name)
        cluster.outside.await_bgp(cluster)
        cluster.outside.await_domain_rules()
        load.await_success()
        self.recovered = True

    def overlaps(self, loss):
        """Returns whether a connection may have failed between this fault and the recovery from it.

        TCP is evaluated by this period and not by a fixed one, which a scheduling delay could exceed.
        """
        return self.start <= loss.at and loss.since <= self.end

    def excuses(self, loss):
        """Returns whether a loss is within this fault's allowed cost."""
        if self.cluster.underlay and loss.kind in ("udp", "dns") and self.kind in NEED_HANDSHAKES:
            # The fallback DNS servers are on other nodes.
            affected = loss.path.nodes if loss.kind == "dns" else loss.path.links
            return self.node.name in affected and self.overlaps(replace(loss, at=loss.at + IN_FLIGHT))
        # The kernel forgets the connections that it has masqueraded to a link that goes down.
        if loss.kind == "connection" or (loss.kind == "stream" and loss.path.address[0] == ALLOWED_IP):
            return self.kind == "link-down" and self.node.name in loss.path.links and self.overlaps(loss)
        return any(it.excuses(loss) for it in self.allowances)

    def removed_nat(self, loss):
        """Returns whether this fault flushed the table that DNATed a failed TCP connection.

        Without a NAT chain, the kernel unregisters its NAT hooks. Packets then pass unchanged, and
        their receiver resets the connection. No agent can prevent that.
        """
        is_dnated = loss.kind in ("stream", "connection") and self.node.name in loss.path.tcp_dnat
        return self.kind == "flush" and is_dnated and self.overlaps(loss)

    def allow(self, seconds, covers):
        """Allows lost datagrams from the fault's start until `seconds` from now."""
        self.allowances.append(Allowance(self.start, time.monotonic() + seconds, covers))

    def allow_dns_failover(self):
        self.allow(1, lambda loss: loss.kind == "dns" and self.node.name in loss.path.nodes)

    def kill(self):
        self.node.agent.kill()
        self.allow_dns_failover()
        self.node.agent.wait()
        time.sleep(self.seconds)
        self.node.start_agent()

    def freeze(self):
        self.node.agent.send_signal(signal.SIGSTOP)
        self.allow_dns_failover()
        self.allow(0.5, lambda loss: loss.kind == "udp" and self.node.name in loss.path.nodes)
        time.sleep(self.seconds)
        self.node.agent.send_signal(signal.SIGCONT)

    def restart(self):
        self.node.agent.terminate()
        try:
            code = self.node.agent.wait(STEP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self.node.agent.kill()
            self.node.agent.wait()
            raise Failure(f"agent {self.node.name} ignores SIGTERM") from None
        finally:
            self.node.start_agent()
        if code != 0:
            raise Failure(f"agent {self.node.name} exited with {code} after SIGTERM")

    def link_down(self):
        try:
            self.node.run("ip", "link", "set", "eth0", "down")
            time.sleep(self.seconds)
        finally:
            self.node.link_up()
            self.allow(1, lambda loss: self.node.name in loss.path.links)

    def flush(self):
        writes = self.node.table_writes()
        self.node.run("nft", "flush", "ruleset")
        self.allow(1, lambda loss: self.node.name in loss.path.tables)
        # This also proves that the flush removed the table: the kernel skips one that has an owner.
        wait_for(f"agent {self.node.name} to restore its table", lambda: self.node.table_writes() > writes)

    def full_disk(self):
        filler = self.node.disk / "filler"
        end = time.monotonic() + self.seconds + 3
        with open(filler, "wb", buffering=0) as file:
            while time.monotonic() < end:
                try:
                    file.write(bytes(65536))
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
                    time.sleep(0.05)
        filler.unlink()

    def api_outage(self):
        self.cluster.api.stop()
        time.sleep(self.seconds + 2)
        self.cluster.api.start()

    def flood(self):
        sent = flood(self.cluster, self.node, Random(self.seed))
        self.denied.sent += sent


def schedule(nodes, kinds, random):
    """Yields faults without end, each kind once per round.

    The first node's agent is never replaced, so that a leak can accumulate in it.
    """
    while True:
        for kind in random.sample(kinds, len(kinds)):
            node = random.choice(nodes[1:] if kind in ("kill", "restart") else nodes)
            yield Fault(kind, node, random.uniform(2, 4), random.getrandbits(32))
