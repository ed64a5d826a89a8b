"""Runs `kubeadm init` and `kubeadm join`, with images that are made of the cluster's programs."""

import base64
import json
import re
import subprocess

import images
from machines import Failure

from control import PODS, SERVICES

REPOSITORY = "localhost/kubernetes"
CONTROL_PLANE = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
ADDONS = ("coredns", "kube-proxy")
# A machine in namespaces fails some preflight checks, such as those of the kernel's configuration.
PREFLIGHT = "--ignore-preflight-errors=all"
CONFIGURATION = "/etc/kubeadm"
AUDIT_LOG = "/var/log/kubernetes/audit.log"
AGENTS = "system:serviceaccount:viaduct:viaduct"
AUDIT_POLICY = {
    "apiVersion": "audit.k8s.io/v1",
    "kind": "Policy",
    "omitStages": ["RequestReceived"],
    "rules": [{"level": "Metadata", "users": [AGENTS]}],
}
# conda-forge's etcd has neither /livez nor /readyz.
ETCD_PROBES = {f"{kind}Probe": {"httpGet": {"path": "/health"}} for kind in ("startup", "liveness", "readiness")}


def tag(built, name):
    """Returns the image tag of a program, which is its version."""
    output = subprocess.run([built[name], "--version"], text=True, capture_output=True, check=True).stdout
    version = re.search(r"\d+\.\d+\.\d+", output)[0]
    return version if name == "etcd" else f"v{version}"


def archive(built, names):
    """Returns an archive with the images of these programs, under the names that kubeadm expects."""
    tagged = {f"{REPOSITORY}/{name}:{tag(built, name)}": name for name in names}
    return images.system({name: built[name] for name in names}, tagged)


def extra_args(arguments):
    return {"extraArgs": [{"name": name, "value": value} for name, value in arguments.items()]}


def configuration(cluster, built):
    """Returns the documents of `kubeadm init --config`."""
    kubeadm = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    # On a busy machine, a leader would lose its lease and exit.
    no_election = extra_args({"leader-elect": "false"})
    audit = {"audit-policy-file": f"{CONFIGURATION}/audit.json", "audit-log-path": AUDIT_LOG}
    # The specs are newer than conda-forge's API server, and expect this feature.
    api_server = extra_args(audit | {"feature-gates": "RelaxedServiceNameValidation=true"})
    volumes = {"audit-policy": CONFIGURATION, "audit-log": AUDIT_LOG.rpartition("/")[0]}
    api_server["extraVolumes"] = [
        {"name": name, "hostPath": path, "mountPath": path, "pathType": "DirectoryOrCreate"}
        for name, path in volumes.items()
    ]
    init = {
        "kind": "InitConfiguration",
        # Without its taint, the control plane's node runs the tests' pods too.
        "nodeRegistration": {"imagePullPolicy": "Never", "taints": []},
        "patches": {"directory": f"{CONFIGURATION}/patches"},
        "timeouts": {"kubernetesAPICall": "4m"},
    }
    shared = {
        "kind": "ClusterConfiguration",
        "kubernetesVersion": tag(built, "kube-apiserver"),
        "imageRepository": REPOSITORY,
        "networking": {"podSubnet": ",".join(PODS), "serviceSubnet": ",".join(SERVICES)},
        "etcd": {"local": {"imageTag": tag(built, "etcd")}},
        "dns": {"imageTag": tag(built, "coredns")},
        "proxy": {"disabled": cluster.proxy == "viaduct"},
        "apiServer": api_server,
        "controllerManager": no_election,
        "scheduler": no_election,
    }
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "cgroupDriver": "cgroupfs",
        "failCgroupV1": False,
        "failSwapOn": False,
        # The nodes do not use the host's systemd-resolved.
        "resolvConf": "/etc/resolv.conf",
        # The disk is the host's, and may be nearly full.
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"memory.available": "100Mi"},
    }
    proxy = {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": cluster.proxy,
        # The size of the conntrack table belongs to the host.
        "conntrack": {"maxPerCore": 0},
    }
    return [kubeadm | init, kubeadm | shared, kubelet, *([] if cluster.proxy == "viaduct" else [proxy])]


def run(node, *arguments):
    """Runs kubeadm on a node, with its output in the node's kubeadm.log."""
    with node.log("kubeadm").open("w") as log:
        command = node.command("kubeadm", *arguments, PREFLIGHT)
        code = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    if code != 0:
        lines = [line for name in ("kubelet", "kubeadm") for line in node.log(name).read_text().splitlines()[-20:]]
        raise Failure(f"kubeadm {arguments[0]} failed on {node.name}. The logs end with:\n" + "\n".join(lines))


def init(cluster, built):
    """Creates the control plane on the first node, and copies the administrator's credentials to keys/."""
    node, kubectl = cluster.nodes[0], cluster.control.kubectl
    node.write(f"{CONFIGURATION}/audit.json", json.dumps(AUDIT_POLICY))
    patch = {"spec": {"containers": [{"name": "etcd", **ETCD_PROBES}]}}
    node.write(f"{CONFIGURATION}/patches/etcd.json", json.dumps(patch))
    node.write(f"{CONFIGURATION}/init.yaml", "\n---\n".join(map(json.dumps, configuration(cluster, built))))
    run(node, "init", f"--config={CONFIGURATION}/init.yaml")

    keys, kubeconfig = cluster.folder / "keys", node.run("cat", "/etc/kubernetes/admin.conf")
    keys.mkdir(mode=0o700)
    (keys / "admin.conf").write_text(kubeconfig)
    fields = {"ca.crt": "certificate-authority", "admin.crt": "client-certificate", "admin.key": "client-key"}
    for file, field in fields.items():
        (keys / file).write_bytes(base64.b64decode(re.search(rf"{field}-data: (\S+)", kubeconfig)[1]))

    kubectl("label", "node", node.name, "node.kubernetes.io/exclude-from-external-load-balancers-")
    if cluster.dns == "viaduct":
        # The Service kube-dns stays.
        kubectl("-n", "kube-system", "delete", "deployment", "coredns")


def join(cluster, node):
    """Joins a worker to the cluster."""
    _, *arguments = cluster.nodes[0].run("kubeadm", "token", "create", "--print-join-command").split()
    run(node, *arguments)
