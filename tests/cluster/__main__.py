"""./dev cluster: a real Kubernetes cluster on this machine."""

import argparse
import os
import signal
import sys

import af_xdp
import audit
import bridge
import chart
import check
import churn
import conformance
import e2e
import earlier
import everywhere
import flannel
import helm
import helm_upgrade
import joining
import memif_pod
import migration
import node_local_dns
import perimeter
import policy_suites
import scale
import services
import suites
import upgrades
import viaduct
from cluster import AlreadyUp, Cluster
from machines import Failure, Machine

NETWORKS = {"viaduct": viaduct, "bridge": bridge, "flannel": flannel}
# Commands that pass words on, and how many of their own there are, with the command's name.
OTHERS = {"kubectl": 1, "helm": 1, "exec": 2}


def arguments():
    """What the command line says."""
    parser = argparse.ArgumentParser(prog="./dev cluster", description="A real Kubernetes cluster on this machine.")
    parser.add_argument("--name", default="main", help="tells clusters apart that run beside each other (%(default)s)")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")
    start = commands.add_parser("up", help="start a cluster, which stays; the first time, its programs are built")
    short = commands.add_parser("test-cluster", help="what ./dev test cluster does")
    short.add_argument("--conformance", action="store_true", help="run all conformance specs instead of ten")
    commands.add_parser("test-chart", help="what ./dev test chart does")
    whole = commands.add_parser("test-conformance", help="what ./dev test conformance does")
    judged = commands.add_parser("test-policy-suites", help="what ./dev test policy-suites does")
    judged.add_argument("--times", type=int, default=3, help="how often each suite runs in each mode (%(default)s)")
    judged.add_argument("--mode", action="append", choices=policy_suites.MODES, help="only this mode; may be repeated")
    judged.add_argument("--suite", action="append", choices=policy_suites.GROUPS, help="only this suite")
    large = commands.add_parser("bench-scale", help="what ./dev bench cluster does")
    large.add_argument("--many", type=int, default=5000, help="how many nodes it has beside the real ones (%(default)s)")
    large.add_argument("--pods", type=int, default=0, help="how many pods these run, as far as the API server knows (%(default)s)")
    served = commands.add_parser("bench-services", help="what ./dev bench services does")
    served.add_argument("--many", type=int, default=0, help="how many services there are beside the measured one (%(default)s)")
    served.add_argument("--rounds", type=int, default=5, help="how often each is measured (%(default)s)")
    moved = commands.add_parser("test-migration", help="what ./dev test migration does")
    joins = commands.add_parser("test-nodes", help="what ./dev test nodes does")
    guarded = commands.add_parser("test-perimeter", help="what ./dev test perimeter does")
    whole_view = commands.add_parser("test-kubectl", help="what ./dev test kubectl does")
    changed = commands.add_parser("test-upgrade", help="what ./dev test upgrade does")
    changed.add_argument(
        "--from",
        dest="revision",
        metavar="REVISION",
        help="the git revision that the other image, and its deploy/, are of (the same program by another name)",
    )
    rolled = commands.add_parser("test-helm-upgrade", help="what ./dev test helm-upgrade does")
    rolled.add_argument(
        "--from", dest="revision", default=earlier.CHARTS[-1], help="the git revision to install first (%(default)s)"
    )
    rolled.add_argument("--all-features", action="store_true", help="turn every feature on")
    many = commands.add_parser("test-churn", help="what ./dev test churn does")
    many.add_argument("--times", type=int, default=10, help="how often a node is filled with pods (%(default)s)")
    parser.set_defaults(install="kustomize", all_features=False, af_xdp=False, memif=False)
    whole.add_argument("--memif", action="store_true", help="install Viaduct by Helm with memif, and run testpmd as a pod")
    for command in (start, whole):
        command.add_argument("--af-xdp", action="store_true", help="install Viaduct by Helm, with afXdp.enabled")
    for command, install in ((start, "kustomize"), (short, "helm")):
        command.add_argument(
            "--install", choices=["helm", "kustomize"], default=install, help="how Viaduct is installed (%(default)s)"
        )
        command.add_argument(
            "--all-features", action="store_true", help="install Viaduct by Helm, with every feature on"
        )
        command.add_argument("--network", choices=NETWORKS, default="viaduct", help="the CNI plugin (%(default)s)")
    for command in (start, short, whole, moved, joins, guarded, whole_view, changed, rolled, many, large, served):
        command.add_argument("--nodes", type=int, default=2, help="how many nodes it has (%(default)s)")
        command.add_argument(
            "--proxy",
            choices=["nftables", "iptables", "viaduct"],
            default="nftables",
            help="the Service proxy: kube-proxy in one of its modes, or Viaduct (%(default)s)",
        )
        command.add_argument(
            "--dns",
            choices=["coredns", "viaduct"],
            default="coredns",
            help="the cluster DNS server (%(default)s)",
        )
        command.add_argument(
            "--gossip", action="store_true", help="also distribute routes by gossip"
        )
        command.add_argument(
            "--set",
            action="append",
            default=[],
            metavar="TABLE.KEY=VALUE",
            help="a setting of Viaduct's configuration, like kubernetes.forwarding=\"dsr\"; may be repeated",
        )
    commands.add_parser("down", help="end it, and remove all that it was")
    commands.add_parser("kubectl", help="call kubectl as its administrator")
    commands.add_parser("helm", help="run Helm as its administrator, in the directory of its copy of deploy/")
    inside = commands.add_parser("exec", help="run a command in one of its machines: control, node-1, node-2...")
    inside.add_argument("machine")
    commands.add_parser("domains", help="check policies with domain names; needs `up --install helm`")
    commands.add_parser("dns-cache", help="check policies beside a node-local cache; needs `up --install helm`")
    commands.add_parser("bgp", help="check BGP against BIRD; needs `up --install helm`")
    commands.add_parser("workers", help="check that workers forward under a policy; needs `up --af-xdp`")
    commands.add_parser("shop", help="check the map and generated policies; writes target/shop.svg")
    audited = commands.add_parser("audit", help="restart an agent, and list its requests from the API server's audit log")
    audited.add_argument("--minutes", type=float, default=10, help="how long it then idles (%(default)s)")
    specs = commands.add_parser("e2e", help="run a group of Kubernetes' own end-to-end specs")
    specs.add_argument("group", choices=[*e2e.GROUPS, *suites.SUITES])
    specs.add_argument("--focus", default="", help="only specs whose text matches this regular expression")
    specs.add_argument("--procs", type=int, default=4, help="specs at once (%(default)s)")
    # What comes behind these words is another program's.
    given = sys.argv[1:]
    # Only the command counts: `helm` is also a value of --install.
    first = 2 if given[:1] == ["--name"] else 1 if given and given[0].startswith("--name=") else 0
    own = first + OTHERS.get("".join(given[first : first + 1]), len(given))
    return parser.parse_args(given[:own], argparse.Namespace(words=given[own:]))


def up(cluster, said):
    """Starts it, and leaves nothing if that is interrupted or fails."""
    if said.all_features:
        if said.network != "viaduct":
            raise Failure("--all-features needs --network viaduct")
        said.install, said.proxy, said.dns, said.gossip = "helm", "viaduct", "viaduct", True
    if said.af_xdp:
        if said.network != "viaduct":
            raise Failure("--af-xdp needs --network viaduct")
        said.install = "helm"
    if said.memif:
        said.install, cluster.memif_namespaces = "helm", [memif_pod.NAMESPACE]
    cluster.all_features, cluster.af_xdp = said.all_features, said.af_xdp
    network = helm if (said.network, said.install) == ("viaduct", "helm") else NETWORKS[said.network]
    try:
        cluster.up(said.nodes, network, said.proxy, said.dns, said.gossip, said.set)
    except AlreadyUp:
        raise
    except BaseException:
        cluster.down()
        raise


def test_cluster(cluster, said):
    """Checks a new cluster; returns the exit code."""
    up(cluster, said)
    try:
        return check.check(cluster, said.network, said.conformance)
    finally:
        cluster.down()


def test_viaduct(cluster, said, run):
    """Has `run` look at a new cluster with Viaduct, and says which specs it gives; returns the exit code."""
    said.network = "viaduct"
    up(cluster, said)
    try:
        return e2e.summary(run(cluster))
    finally:
        cluster.down()


def test_upgrade(cluster, said):
    """Has routers of a new cluster replaced all the time; returns the exit code."""
    version = None if said.revision is None else earlier.version(said.revision)
    return test_viaduct(cluster, said, lambda it: upgrades.check(it, version))


def test_migration(cluster, said):
    """Moves a new cluster's nodes from flannel to Viaduct, and back; returns the exit code."""
    said.network = "flannel"
    viaduct.prepare()
    up(cluster, said)
    try:
        return migration.check_all(cluster)
    finally:
        cluster.down()


def bench_scale(cluster, said):
    """Measures a router in a large cluster; returns the exit code."""
    said.network = "viaduct"
    up(cluster, said)
    try:
        scale.measure(cluster, said.many, said.pods)
    finally:
        cluster.down()
    return 0


def test_conformance(cluster, said):
    """Runs the specs that each network is made for in new clusters, and writes the page; returns the exit code."""
    results = {}
    for network, (proxy, dns, groups) in conformance.NETWORKS.items():
        said.network, said.proxy, said.dns = network, proxy, dns
        up(cluster, said)
        try:
            results[network] = {group: e2e.run(cluster, group) for group in groups}
        finally:
            cluster.down()
    conformance.write(results)
    return e2e.summary([spec for groups in results.values() for specs in groups.values() for spec in specs])


def test_policy_suites(cluster, said):
    """Runs the suites of network policies again and again, on a new cluster for each mode; returns the exit code."""
    said.network, said.nodes, said.proxy, said.dns, said.gossip = "viaduct", 2, "viaduct", "viaduct", False
    runs = []
    for mode in said.mode or policy_suites.MODES:
        said.set = policy_suites.MODES[mode]
        up(cluster, said)
        try:
            runs += policy_suites.run(cluster, mode, said.suite or policy_suites.GROUPS, said.times)
        finally:
            cluster.down()
    return policy_suites.summary(runs)


def main():
    """Does what is asked; returns the exit code."""
    said = arguments()
    if os.geteuid() != 0:
        raise Failure("run as root: a cluster is made of namespaces")
    # Ended by a signal, it tidies up as after an interrupt from the keyboard.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    cluster = Cluster(said.name)
    match said.command:
        case "up":
            up(cluster, said)
            cluster.stay()
            print("try: ./dev cluster kubectl get pods --all-namespaces --output=wide")
        case "down":
            cluster.down()
        case "kubectl":
            command = cluster.control.command(*cluster.control.kubectl_command(*said.words))
            os.execvp(command[0], command)
        case "helm":
            kubeconfig = f"KUBECONFIG={cluster.folder / 'keys/admin.conf'}"
            command = cluster.control.command("env", "-C", cluster.folder, kubeconfig, helm.program(), *said.words)
            os.execvp(command[0], command)
        case "exec":
            command = Machine(cluster.folder, said.machine).command(*said.words)
            os.execvp(command[0], command)
        case "audit":
            audit.report(cluster, said.minutes)
        case "domains":
            return e2e.summary(check.domains(cluster))
        case "dns-cache":
            return e2e.summary(check.specs({"policies work beside a DNS cache": node_local_dns.check(cluster)}))
        case "bgp":
            return e2e.summary(check.bgp(cluster))
        case "shop":
            return e2e.summary(check.generated_policies(cluster))
        case "workers":
            return e2e.summary(af_xdp.check_workers(cluster))
        case "test-chart":
            return e2e.summary(check.specs(chart.check()))
        case "test-cluster":
            return test_cluster(cluster, said)
        case "test-churn":
            return test_viaduct(cluster, said, lambda it: check.specs(churn.check(it, said.times)))
        case "test-kubectl":
            return test_viaduct(cluster, said, lambda it: check.specs(everywhere.check(it)))
        case "test-nodes":
            return test_viaduct(cluster, said, lambda it: check.specs(joining.check(it)))
        case "test-perimeter":
            said.install, said.proxy, cluster.values = "helm", "viaduct", perimeter.VALUES
            return test_viaduct(cluster, said, lambda it: check.specs(perimeter.check(it)))
        case "test-upgrade":
            return test_upgrade(cluster, said)
        case "test-helm-upgrade":
            said.install, cluster.release = "helm", earlier.version(said.revision)
            return test_viaduct(cluster, said, lambda it: check.specs(helm_upgrade.check_steps(it)))
        case "test-migration":
            return test_migration(cluster, said)
        case "bench-scale":
            return bench_scale(cluster, said)
        case "bench-services":
            services.measure(said.name, said.nodes, said.many, said.rounds)
        case "test-conformance" if said.memif:
            upstream = af_xdp.check_suites if said.af_xdp else lambda it: e2e.run(it, "conformance")
            return test_viaduct(cluster, said, lambda it: memif_pod.check_testpmd(it) + upstream(it))
        case "test-conformance" if said.af_xdp:
            return test_viaduct(cluster, said, af_xdp.check_suites)
        case "test-conformance":
            return test_conformance(cluster, said)
        case "test-policy-suites":
            return test_policy_suites(cluster, said)
        case "e2e":
            return e2e.summary(e2e.run(cluster, said.group, said.focus, said.procs))
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(f"./dev cluster: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
