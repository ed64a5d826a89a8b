"""The programs of a cluster: from conda-forge, or built from the Go modules that go/*/go.mod pins."""

import functools
import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from cache import CACHE, digest, missing, show
from machines import Failure

GO = Path(__file__).with_name("go")
# The packages that have to be compiled, but for a test itself, which has to be linked.
STALE = '{{if and .Stale (ne .Name "main") (not .ForTest)}}{{.ImportPath}}{{end}}'
# Programs run in images, too, whatever libraries these have.
ENVIRONMENT = dict(os.environ, CGO_ENABLED="0")
# Without inlining and debug information, packages compile faster.
QUICK = "-gcflags=all=-l -dwarf=false"

# Programs by the folder of go/ whose go.mod they are built with, and the module that gives its version.
MODULES = {
    "kubernetes": "k8s.io/kubernetes",
    "etcd": "go.etcd.io/etcd/server/v3",
    "coredns": "github.com/coredns/coredns",
    "flannel": "github.com/flannel-io/flannel",
    "kwok": "sigs.k8s.io/kwok",
    "crictl": "sigs.k8s.io/cri-tools",
    "cnitool": "github.com/containernetworking/cni",
    "policies": "sigs.k8s.io/network-policy-api",
    "gateway": "sigs.k8s.io/gateway-api/conformance",
}
RUNNING = {
    "etcd": ("etcd", "go.etcd.io/etcd/server/v3"),
    "kube-apiserver": ("kubernetes", "k8s.io/kubernetes/cmd/kube-apiserver"),
    "kube-controller-manager": ("kubernetes", "k8s.io/kubernetes/cmd/kube-controller-manager"),
    "kube-scheduler": ("kubernetes", "k8s.io/kubernetes/cmd/kube-scheduler"),
    "kubeadm": ("kubernetes", "k8s.io/kubernetes/cmd/kubeadm"),
    "kubelet": ("kubernetes", "k8s.io/kubernetes/cmd/kubelet"),
    "kube-proxy": ("kubernetes", "k8s.io/kubernetes/cmd/kube-proxy"),
    "kubectl": ("kubernetes", "k8s.io/kubernetes/cmd/kubectl"),
    "coredns": ("coredns", "."),
}
# These packages have all of RUNNING except CoreDNS: conda-forge's is too old for kubeadm's Corefile.
CONDA_PACKAGES = ("kubernetes-server=1.34.3", "kubernetes-client=1.34.3", "etcd=3.4.16")
FROM_CONDA = RUNNING.keys() - {"coredns"}
IN_IMAGES = {
    # A spec runs a DNS server of its own from the agnhost image.
    "coredns": RUNNING["coredns"],
    "agnhost": ("kubernetes", "k8s.io/kubernetes/test/images/agnhost"),
    "regression-issue-74839": ("kubernetes", "k8s.io/kubernetes/test/images/regression-issue-74839"),
}
# Says what kubelets would say of nodes that have no machine, and of their pods.
KWOK = {"kwok": ("kwok", "sigs.k8s.io/kwok/cmd/kwok")}
# What calls plugins without a cluster: tests/pods/runtimes.rs has them.
RUNTIMES = {
    "crictl": ("crictl", "sigs.k8s.io/cri-tools/cmd/crictl"),
    "cnitool": ("cnitool", "github.com/containernetworking/cni/cnitool"),
}
FLANNEL = {"flanneld": ("flannel", ".")}
POLICIES = {"policies.test": ("policies", "sigs.k8s.io/network-policy-api/conformance")}
GATEWAY = {"gateway.test": ("gateway", "sigs.k8s.io/gateway-api/conformance")}
IN_GATEWAY_IMAGES = {
    "coredns": RUNNING["coredns"],
    "echo-basic": ("gateway", "sigs.k8s.io/gateway-api/conformance/echo-basic"),
}
TESTING = {
    "ginkgo": ("kubernetes", "github.com/onsi/ginkgo/v2/ginkgo"),
    "e2e.test": ("kubernetes", "k8s.io/kubernetes/test/e2e"),
}


class Module:
    """One folder of go/."""

    def __init__(self, name):
        if not shutil.which("go"):
            raise Failure(
                "no go in PATH: the cluster's programs are built with it; install Go 1.26 or newer and come again"
            )
        self.folder = GO / name
        self.named = MODULES[name]
        said = json.loads(self.go("mod", "edit", "-json"))
        self.version = next(r["Version"] for r in said["Require"] if r["Path"] == self.named)
        files = sorted(file for file in self.folder.iterdir() if file.is_file())
        self.built = CACHE / f"{name}-{self.version}-{digest(*(file.read_bytes() for file in files))}"

    def go(self, *arguments):
        """What Go says."""
        done = subprocess.run(
            ["go", *arguments], cwd=self.folder, env=ENVIRONMENT, text=True, capture_output=True, check=False
        )
        if done.returncode != 0:
            raise Failure(f"go {' '.join(arguments)}, in {self.folder}:\n{done.stderr}")
        return done.stdout

    def source(self, named=None):
        """Where the module that gives the version has its files, or another module that it needs."""
        # Its programs may have been built long ago, and the module's files removed since.
        return Path(json.loads(self.go("mod", "download", "-json", named or self.named))["Dir"])

    def build(self, program, package):
        """Builds a program if it is not there yet; returns its path."""
        path = self.built / program
        with missing(path) as new:
            if new:
                test = program.endswith(".test")
                stale = self.go("list", QUICK, *["-test"] * test, "-deps", "-f", STALE, package).split()
                if stale:
                    # With -v, Go names each package that it compiles; of a test it would not.
                    compile_all = ["go", "build", QUICK, "-v", *stale]
                    show(f"{program} {self.version}", compile_all, len(stale), cwd=self.folder, env=ENVIRONMENT)
                major, minor, *_ = self.version.removeprefix("v").split(".")
                stamps = {"gitVersion": self.version, "gitMajor": major, "gitMinor": minor}
                flags = "-s -w" + "".join(f" -X k8s.io/component-base/version.{key}={it}" for key, it in stamps.items())
                self.go(*(["test", "-c", "-vet=off"] if test else ["build"]), QUICK, "-ldflags", flags, "-o", new, package)
        return path


module = functools.cache(Module)


def conda():
    """Installs conda-forge's programs unless they are cached, and returns their directory."""
    path = CACHE / f"conda-forge-{digest(*CONDA_PACKAGES)}"
    with missing(path) as new:
        if new:
            with tempfile.TemporaryDirectory(dir=CACHE) as folder:
                create = ["micromamba", "create", "--yes", f"--prefix={folder}/prefix", "--override-channels"]
                show("Kubernetes from conda-forge", [*create, "--channel=conda-forge", *CONDA_PACKAGES], 60)
                shutil.rmtree(new, ignore_errors=True)
                Path(folder, "prefix/bin").rename(new)
    return path


def build(programs):
    """Installs or builds what is missing of these; returns their paths."""
    prebuilt = FROM_CONDA if shutil.which("micromamba") and not os.environ.get("VIADUCT_BUILD_KUBERNETES") else ()
    return {
        program: conda() / program if program in prebuilt else module(name).build(program, package)
        for program, (name, package) in programs.items()
    }
