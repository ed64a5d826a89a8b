"""Installs Viaduct on kind or k3s as docs/install.md describes, tests it, and uninstalls it.

Each platform runs in the machines of tests/cluster, which have their own network, mount and PID
namespaces. Its files and logs are in target/cluster/PLATFORM.
"""

import argparse
import os
import signal
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "cluster"))

import checks
import helm
import removal
import viaduct
from k3s import K3s
from kind import Kind
from machines import Failure, first_processes

PLATFORMS = {"kind": Kind, "k3s": K3s}


def arguments():
    parser = argparse.ArgumentParser(prog="tests/platforms", description=__doc__.splitlines()[0])
    parser.add_argument("platform", choices=PLATFORMS)
    parser.add_argument("--services", action="store_true", help="run without kube-proxy, with services.enabled=true")
    parser.add_argument(
        "--keep",
        action="store_true",
        help="neither uninstall nor remove the cluster; `./dev cluster --name PLATFORM down` removes it",
    )
    return parser.parse_args()


def install(cluster):
    """Installs the chart with the platform's values file. The agents detect everything else."""
    viaduct.provide_image(cluster)
    values = cluster.folder / "deploy/chart/platforms" / f"{cluster.folder.name}.yaml"
    helm.run(cluster, "install", "-f", values, *["--set=services.enabled=true"] * (cluster.proxy == "viaduct"))
    viaduct.wait_for_agents(cluster)


def uninstall(cluster):
    """Uninstalls the chart, and checks that the nodes keep nothing of it."""
    if left := removal.check(cluster):
        raise Failure("the uninstallation left:\n" + "\n".join(left))


def main():
    options = arguments()
    if os.geteuid() != 0:
        raise Failure("run as root: a cluster is made of namespaces")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    platform = PLATFORMS[options.platform]
    cluster = platform(options.platform)
    cluster.network, cluster.proxy = helm, "viaduct" if options.services else "iptables"
    if first_processes(cluster.folder):
        raise Failure(f"cluster {options.platform} is up; `./dev cluster --name {options.platform} down` removes it")
    helm.prepare()
    cluster.down()
    steps = [platform.create, checks.no_network, install, *checks.INSTALLED, *[uninstall] * (not options.keep)]
    try:
        for step in steps:
            began = time.monotonic()
            step(cluster)
            print(f"ok  {step.__name__} ({time.monotonic() - began:.0f} s)", flush=True)
    finally:
        if options.keep:
            cluster.stay()
        else:
            cluster.down()
    print(f"{len(steps)} passed, 0 failed")


if __name__ == "__main__":
    try:
        main()
    except Failure as failure:
        sys.exit(f"tests/platforms: {failure}")
