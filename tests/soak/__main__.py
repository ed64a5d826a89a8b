"""Runs three nodes under steady load, object churn and random faults. See docs/internals/testing.md."""

import argparse
import os
import shutil
import sys
import time
from pathlib import Path
from random import Random

from churn import Churn
from cluster import RUN, Cluster
from denied import Denied
from faults import KINDS, schedule
from load import Load
from memory import Memory
from report import report
from sandbox import Failure, confine, errors, step
from servers import serve


def parse_arguments():
    parser = argparse.ArgumentParser(prog="./dev soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=2, help="how long to inject faults (default: 2)")
    parser.add_argument("--seed", type=int, default=Random().randrange(10**6), help="selects the faults")
    parser.add_argument("--fault", action="append", choices=KINDS, help="inject only this kind; repeatable")
    parser.add_argument("--logs", type=Path, metavar="DIRECTORY", help="keep the logs of agents and proxies")
    parser.add_argument("--encryption", action="store_true", help="require WireGuard, and fail on any plaintext")
    parser.add_argument("--dsr", action="store_true", help="use direct server return for the NodePorts")
    parser.add_argument("--no-policy", action="store_true", help="omit the db policy: the run must fail")
    arguments = parser.parse_args()
    arguments.binaries = Path(os.environ.get("VIADUCT_BINARIES") or "target/debug").resolve()
    for program in ("viaduct", "viaduct-cni", "viaduct-ingress"):
        if not (arguments.binaries / program).exists():
            parser.error(f"{arguments.binaries / program} is missing")
    if os.geteuid() != 0:
        parser.error("run as root: network namespaces need it")
    return arguments


def inject_faults(arguments, cluster, denied, load, faults):
    """Injects faults until the time is up, and appends each to `faults`."""
    for fault in schedule(cluster.nodes, arguments.fault or KINDS, Random(arguments.seed)):
        time.sleep(2)
        elapsed = time.monotonic() - load.start
        if elapsed >= 60 * arguments.minutes:
            return
        print(f"{elapsed:6.0f} s  {fault}")
        faults.append(fault)
        with step(f"{fault} at {elapsed:.0f} s"):
            fault.inject(cluster, denied)
            fault.await_recovery(cluster, load, len(faults))
        fault.end = time.monotonic()


def soak(arguments):
    """Runs the test and prints its results, also after an interruption. Returns the exit code."""
    cluster = Cluster(arguments.binaries, not arguments.no_policy, arguments.encryption, arguments.dsr)
    for node in cluster.nodes:
        serve(node.pods["web"])
        serve(node.pods["db"])
    denied, load, memory = Denied(cluster), Load(cluster), Memory(cluster)
    churn = Churn(cluster, denied, Random(arguments.seed))
    faults, interrupted = [], False
    try:
        inject_faults(arguments, cluster, denied, load, faults)
        churn.stop()
        with step("the final checks"):
            denied.check_captures()
            if cluster.underlay:
                cluster.underlay.check(cluster.nodes)
            for node in cluster.nodes:
                node.await_ready()
        load.stop()
    except KeyboardInterrupt:
        interrupted = True
    errors.extend(f"{log.name} reports a panic" for log in RUN.glob("*.log") if b"panicked" in log.read_bytes())
    if not report(faults, load, denied, churn, memory, cluster.underlay, errors):
        return 1
    return 130 if interrupted else 0


def main(arguments):
    try:
        code = soak(arguments)
    except Failure:
        for log in sorted(RUN.glob("*.log")):
            print(f"{log.name}:", *log.read_text(errors="replace").splitlines()[-4:], sep="\n  ")
        raise
    finally:
        if arguments.logs:
            arguments.logs.mkdir(parents=True, exist_ok=True)
            for log in RUN.glob("*.log"):
                shutil.copy(log, arguments.logs)
    verdict = {0: "passed", 1: "FAILED", 130: "interrupted"}[code]
    print(f"\nsoak: {verdict} with seed {arguments.seed}")
    return code


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)
    options = parse_arguments()
    print(f"soak: {options.minutes:g} minutes, seed {options.seed}")
    sys.exit(confine(lambda: main(options)))
