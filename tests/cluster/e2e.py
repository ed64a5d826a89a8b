"""Kubernetes' own end-to-end specs about networks, in groups."""

import json
import re
import subprocess

import programs
from images import REGISTRY
from suites import SUITES, Spec

# What cannot pass on a machine like this, and why; by the specs' text.
CANNOT = {
    r"Granular Checks.*SCTP": "needs SCTP in the kernel",
    r"Internet connection": "needs the Internet",
    r"LocalhostNodePorts": "needs `route_localnet`, which opens services of a node's loopback to others (CVE-2020-8558)",
    r"\[Disruptive\]|\[Serial\]|Scale": "disturbs other specs, or measures a large cluster",
}
# The groups: what the text of their specs begins with, ends with, and does not contain.
GROUPS = {
    "conformance": (r"\[sig-network\]", r"\[Conformance\]", None),
    "network": (r"\[sig-network\]", "", r"\[Conformance\]|LoadBalancer|Netpol|NetworkPolicy"),
    "loadbalancer": (r"\[sig-network\].*LoadBalancer", "", None),
    "policy": (r"\[sig-network\].*(Netpol|NetworkPolicy)", "", None),
}
# Ten of the first group, for those who have little time: pods directly, services of each kind, DNS, host ports.
SHORT = [
    "should function for intra-pod communication: http",
    "should function for intra-pod communication: udp",
    "should function for node-pod communication: http",
    "should function for node-pod communication: udp",
    "should provide DNS for services",
    "should serve multiport endpoints from pods",
    "should be able to create a functioning NodePort service",
    "should have session affinity work for service with type clusterIP",
    "validates that there is no conflict between pods with same hostPort",
    "should proxy through a service and a pod",
]
# The number of specs in the group "conformance".
CONFORMANCE_COUNT = 47


def read(report, group):
    """The group's specs in a report, but for those that were not asked for."""
    begin, end, but = GROUPS[group]
    for spec in (spec for suite in json.loads(report.read_text()) for spec in suite["SpecReports"] or []):
        text = " ".join([*(spec["ContainerHierarchyTexts"] or []), spec["LeafNodeText"]])
        if not re.search(f"{begin}.*{end}", text) or but and re.search(but, text):
            continue
        state, said = spec["State"], spec.get("Failure", {}).get("Message", "")
        if state == "skipped" and not said:
            reasons = [why for pattern, why in CANNOT.items() if re.search(pattern, text)]
            if reasons:
                yield Spec(text, "left out", reasons[0])
        else:
            yield Spec(text, state, said)


def run(cluster, group, focus="", procs=4):
    """Runs a group, or what of it matches `focus`, in a cluster; returns the specs."""
    if group in SUITES:
        return list(SUITES[group](cluster, focus, procs))
    begin, end, but = GROUPS[group]
    results = cluster.folder / "results"
    results.mkdir(exist_ok=True)
    # Images come from here, not from the registries that the specs name.
    names = ("promoterE2eRegistry", "buildImageRegistry", "gcRegistry")
    (results / "registries").write_text("".join(f"{name}: {REGISTRY}\n" for name in names))
    kubeconfig = cluster.folder / "keys" / "admin.conf"
    paths = programs.build(programs.TESTING)
    command = [
        *("env", f"KUBE_TEST_REPO_LIST={results}/registries", f"KUBECONFIG={kubeconfig}"),
        *(paths["ginkgo"], f"--procs={procs}", "--no-color", "--silence-skips", "--timeout=2h"),
        *(f"--focus={begin}.*({focus}).*{end}", f"--skip={'|'.join(filter(None, [but, *CANNOT]))}"),
        *(f"--output-dir={results}", f"--json-report={group}.json"),
        *(paths["e2e.test"], "--", "--provider=skeleton", f"--kubeconfig={kubeconfig}"),
        # Only the first of the processes would count them, and specs in others leave themselves out.
        f"--num-nodes={len(cluster.control.kubectl('get', 'nodes', '--output=name').split())}",
    ]
    # The report says what failed.
    subprocess.run(cluster.control.command(*command), stdin=subprocess.DEVNULL, check=False)
    return list(read(results / f"{group}.json", group))


def failed(spec):
    """Whether a spec was run and did not pass."""
    return spec.state not in ("passed", "skipped", "left out")


def summary(specs):
    """Says what failed, and as the last line how many; returns the exit code."""
    passed = sum(spec.state == "passed" for spec in specs)
    bad = [spec for spec in specs if failed(spec)]
    for spec in bad:
        print(f"failed: {spec.text}\n  {spec.said or spec.state}")
    print(f"{passed} passed, {len(bad)} failed", flush=True)
    return 0 if passed and not bad else 1


def any_of(texts):
    """A regular expression for specs of these texts."""
    return "|".join(re.escape(text) for text in texts)
