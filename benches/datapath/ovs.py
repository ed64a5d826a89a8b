"""Runs Open vSwitch's userspace datapath on one node."""

import os
import subprocess

from harness import ip, sandbox, soak
from topology import Node


class OpenVswitch:
    """The database of one switch, and the means to run and configure the switch."""

    def __init__(self, node: Node, *settings: str) -> None:
        self.node = node
        self.directory = soak.RUN / f"{node.name}-ovs"
        self.directory.mkdir()
        self.control = self.directory / "switch.ctl"
        self.environment = os.environ | {f"OVS_{it}DIR": str(self.directory) for it in ("RUN", "DB", "LOG")}
        self.run("ovsdb-tool create")
        self.database = self.daemon("ovsdb-server", f"--remote=punix:{self.directory}/db.sock")
        self.run("ovs-vsctl --retry --no-wait init -- set Open_vSwitch .", *(f"other_config:{it}" for it in settings))

    def run(self, command: str, *arguments: str, stdin: str | None = None) -> str:
        return str(sandbox.run(*command.split(), *arguments, env=self.environment, input=stdin))

    def daemon(self, *command: str) -> subprocess.Popen[bytes]:
        with (soak.RUN / f"{self.node.name}-ovs.log").open("a") as log:
            inside = sandbox.inside(self.node.name, *command, "-vsyslog:off")
            return subprocess.Popen(inside, env=self.environment, stdout=log, stderr=log)

    def add_ports(self, mac: str, ports: list[tuple[str, str, str]]) -> None:
        """Adds br-phy with the node's `mac`, and br-int. A port is a bridge, a name and options."""
        commands = ["ovs-vsctl --no-wait"]
        for bridge in ("br-phy", "br-int"):
            commands += [f"add-br {bridge}", f"set bridge {bridge} datapath_type=netdev fail-mode=secure"]
        commands.append(f'set bridge br-phy other_config:hwaddr="{mac}"')
        for bridge, port, options in ports:
            commands += [f"add-port {bridge} {port}", f"set interface {port} {options}"]
        self.run(" -- ".join(commands))

    def connect(self, pid: int, underlay: str, far: tuple[str, str], routes: list[tuple[str, str, str, str]]) -> None:
        """Configures the running switch `pid`. `far` is the other node's IP and MAC.

        A route is a prefix, the new source and destination MAC, and a port.
        """
        # This waits until the switch has applied the database.
        self.run(f"ovs-vsctl --timeout=30 set Open_vSwitch . external_ids:pid={pid}")
        ip(self.node.name, f"address replace {self.node.ip}/24 dev br-phy", "link set br-phy up")
        self.run(f"ovs-appctl -t {self.control} tnl/neigh/set br-phy", *far)
        route = "ip,nw_dst={},actions=dec_ttl,mod_dl_src:{},mod_dl_dst:{},output:{}\n"
        flows = {
            "br-phy": f"in_port={underlay},actions=LOCAL\nin_port=LOCAL,actions=output:{underlay}\n",
            "br-int": "".join(route.format(*it) for it in routes),
        }
        for bridge, text in flows.items():
            self.run(f"ovs-ofctl add-flows {bridge} -", stdin=text)


def tunnel_port(far: Node) -> tuple[str, str, str]:
    return "br-int", "vx", f"type=vxlan options:key=1 options:dst_port=8472 options:remote_ip={far.ip}"
