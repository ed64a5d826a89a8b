"""The machine `control`: the switch, gateway and upstream DNS server of the nodes, and the administrator's workstation."""

from machines import Machine

# The same in each cluster: what a machine has is its own.
ADDRESSES = ("10.90.0.254", "fd00:90::254")
PODS = ("10.244.0.0/16", "fd00:244::/56")
# Addresses of the nodes' network for services of type LoadBalancer; what asks there is a client of another network.
POOL = ("10.90.0.128/26", "fd00:90::80/122")
CLIENT = ("10.91.0.1", "fd00:91::1")
SERVICES = ("10.96.0.0/16", "fd00:96::/112")
# Further addresses of this machine, by their names in its DNS server.
SITES = {
    "first.allowed.test": "10.92.0.1",
    "tcp.allowed.test": "10.92.0.2",
    "late.allowed.test": "10.92.0.3",
    "six.allowed.test": "fd00:92::1",
    "denied.test": "10.92.0.4",
    "payments.example.com": "10.92.0.5",
}
# node-1 runs the control plane.
API_SERVER = "https://10.90.0.1:6443"


class Control(Machine):
    """The machine outside the cluster."""

    def __init__(self, cluster):
        super().__init__(cluster, "control")

    def kubectl(self, *arguments, **options):
        """Runs kubectl as the cluster's administrator; returns what it says."""
        return self.run(*self.kubectl_command(*arguments), **options)

    def kubectl_command(self, *arguments):
        """The same as a command."""
        return [self.program("kubectl"), "--kubeconfig", self.cluster / "keys" / "admin.conf", *arguments]

    def start(self):
        """Starts the machine with its switch."""
        super().start()
        self.run("ip", "link", "add", "switch", "type", "bridge")
        for address, length in zip(ADDRESSES, ("24", "64")):
            self.run("ip", "address", "add", f"{address}/{length}", "dev", "switch", "nodad")
        self.run("ip", "link", "set", "switch", "up")
        for client, pool in zip(CLIENT, POOL):
            self.run("ip", "address", "add", client, "dev", "lo")
            self.run("ip", "route", "add", pool, "dev", "switch", "src", client)
        for address in SITES.values():
            self.run("ip", "address", "add", address, "dev", "lo")
        hosts = "".join(f"    {address} {name}\n" for name, address in (SITES | {"control.test": ADDRESSES[0]}).items())
        self.write("/etc/Corefile", f".:53 {{\n  bind {ADDRESSES[0]}\n  hosts /dev/null {{\n{hosts}  }}\n}}\n")
        self.daemon("coredns", self.program("coredns"), "-conf", "/etc/Corefile")
