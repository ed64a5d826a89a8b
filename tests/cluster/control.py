"""The machine `control`: the control plane, and the switch that connects all machines."""

import json
import subprocess

from machines import Machine, wait_for

# The same in each cluster: what a machine has is its own.
ADDRESSES = ("10.90.0.254", "fd00:90::254")
PODS = ("10.244.0.0/16", "fd00:244::/56")
# Addresses of the nodes' network for services of type LoadBalancer; what asks there is a client of another network.
POOL = ("10.90.0.128/26", "fd00:90::80/122")
CLIENT = ("10.91.0.1", "fd00:91::1")
SERVICES = ("10.96.0.0/16", "fd00:96::/112")
FIRST_SERVICE = ("10.96.0.1", "fd00:96::1")
DNS = "10.96.0.10"


class Keys:
    """The cluster's certificates, and the configurations of those that call the API server."""

    def __init__(self, folder):
        self.folder = folder
        folder.mkdir()
        self._openssl("req", "-x509", "-subj", "/CN=cluster", *self._new("ca"))
        for kind in (
            ["genpkey", "-algorithm", "RSA", "-out", "accounts.key"],
            ["pkey", "-in", "accounts.key", "-pubout", "-out", "accounts.pub"],
        ):
            self._openssl(*kind)

    def _openssl(self, *arguments):
        subprocess.run(["openssl", *arguments], cwd=self.folder, check=True, capture_output=True)

    @staticmethod
    def _new(name):
        return [
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-days",
            "365",
            "-keyout",
            f"{name}.key",
            "-out",
            f"{name}.crt",
        ]

    def __getitem__(self, file):
        return str(self.folder / file)

    def certificate(self, name, subject, names=()):
        """Makes `name`.crt and `name`.key for a subject, which may be a server of these names."""
        alternative = ",".join(names) or f"DNS:{name}"
        uses = ["-addext", f"subjectAltName={alternative}", "-addext", "extendedKeyUsage=serverAuth,clientAuth"]
        uses += ["-addext", "basicConstraints=critical,CA:FALSE"]
        self._openssl("req", "-x509", "-CA", "ca.crt", "-CAkey", "ca.key", "-subj", subject, *uses, *self._new(name))

    def client(self, name, subject, names=()):
        """Makes `name`.conf, with which a program calls the API server as `subject`; returns its path."""
        self.certificate(name, subject, names)
        cluster = {"server": f"https://{ADDRESSES[0]}:6443", "certificate-authority": self["ca.crt"]}
        said = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "cluster", "cluster": cluster}],
            "users": [
                {"name": name, "user": {"client-certificate": self[f"{name}.crt"], "client-key": self[f"{name}.key"]}}
            ],
            "contexts": [{"name": name, "context": {"cluster": "cluster", "user": name}}],
            "current-context": name,
        }
        (self.folder / f"{name}.conf").write_text(json.dumps(said))
        return self[f"{name}.conf"]


def flags(said):
    """Options of a command line."""
    return [f"--{name}={value}" for name, value in said.items()]


class Control(Machine):
    """The control plane."""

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

    def start_programs(self, keys):
        """Starts the control plane, and waits until it answers."""
        names = [f"IP:{address}" for address in (*ADDRESSES, *FIRST_SERVICE, "127.0.0.1")]
        keys.certificate(
            "server",
            "/CN=kube-apiserver",
            ["DNS:kubernetes.default.svc", "DNS:kubernetes.default", "DNS:kubernetes", *names],
        )
        keys.client("admin", "/O=system:masters/CN=admin")
        # Nothing here has to survive the machine.
        self.daemon("etcd", self.program("etcd"), "--data-dir=/var/lib/etcd", "--unsafe-no-fsync")
        self.daemon("kube-apiserver", self.program("kube-apiserver"), *flags(self._server(keys)))
        ready = self.kubectl_command("get", "--raw", "/readyz")
        wait_for("the API server", lambda: self.succeeds(*ready), 180, self.log("kube-apiserver"))
        for name in ("kube-controller-manager", "kube-scheduler"):
            more = self._controllers(keys) if name == "kube-controller-manager" else {}
            kubeconfig = keys.client(name, f"/CN=system:{name}")
            # On a busy machine, a leader would lose its lease and exit.
            self.daemon(name, self.program(name), *flags({"kubeconfig": kubeconfig, "leader-elect": "false"} | more))

    @staticmethod
    def _server(keys):
        return {
            "etcd-servers": "http://127.0.0.1:2379",
            "advertise-address": ADDRESSES[0],
            "client-ca-file": keys["ca.crt"],
            "tls-cert-file": keys["server.crt"],
            "tls-private-key-file": keys["server.key"],
            "kubelet-client-certificate": keys["admin.crt"],
            "kubelet-client-key": keys["admin.key"],
            # Names of machines are not looked up.
            "kubelet-preferred-address-types": "InternalIP",
            "service-account-key-file": keys["accounts.pub"],
            "service-account-signing-key-file": keys["accounts.key"],
            "service-account-issuer": "https://kubernetes.default.svc",
            "service-cluster-ip-range": ",".join(SERVICES),
            "authorization-mode": "Node,RBAC",
            "enable-admission-plugins": "NodeRestriction",
            "allow-privileged": "true",
        }

    @staticmethod
    def _controllers(keys):
        return {
            "cluster-cidr": ",".join(PODS),
            "allocate-node-cidrs": "true",
            "node-cidr-mask-size-ipv4": 24,
            "node-cidr-mask-size-ipv6": 64,
            "service-cluster-ip-range": ",".join(SERVICES),
            "service-account-private-key-file": keys["accounts.key"],
            "root-ca-file": keys["ca.crt"],
            "use-service-account-credentials": "true",
        }
