"""./dev test policy-suites: the suites of NetworkPolicy and of ClusterNetworkPolicy, several times in a row, in each mode."""

import collections
import time

import e2e

# The settings of each mode. By default hooks carry settled flows and sockets translate services; the other mode has neither.
MODES = {
    "default": [],
    "kernel": ["ebpf.fast_path=false", "kubernetes.socket_lb=false"],
    "encryption": ['encryption.mode="required"'],
}
GROUPS = ("cluster-policy", "policy")

Run = collections.namedtuple("Run", "mode group specs seconds")


def run(cluster, mode, groups, times):
    """Runs each of these suites so many times in a cluster that has a mode's settings; gives the runs."""
    for group in groups:
        for _ in range(times):
            began = time.monotonic()
            specs = e2e.run(cluster, group)
            done = Run(mode, group, specs, time.monotonic() - began)
            print(line(done), flush=True)
            yield done


def line(done):
    """The result of a run."""
    passed = sum(spec.state == "passed" for spec in done.specs)
    ran = passed + sum(map(e2e.failed, done.specs))
    return f"mode {done.mode}, {done.group}: {passed} of {ran} in {done.seconds:.0f} s"


def summary(runs):
    """Prints a line for each run, then what failed; returns the exit code. A run in which nothing ran has failed."""
    print(*map(line, runs), sep="\n")
    empty = [e2e.Spec(line(it), "failed", "no spec passed") for it in runs if all(spec.state != "passed" for spec in it.specs)]
    return e2e.summary([spec for it in runs for spec in it.specs] + empty)
