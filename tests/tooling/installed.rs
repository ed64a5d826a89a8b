//! Runs two nodes from installed files alone: the agent, the CNI plugin and the ingress proxy.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use serde_json::{Value, json};

use crate::common::{
    Namespace, Node, PYTHON, Process, Testbed, VtepAnnotation, run_ok, script, vtep_mac, wait_for,
};
use crate::tooling::package::build_package;

const REPO_ROOT: &str = env!("CARGO_MANIFEST_DIR");

#[test]
#[ignore = "it takes longer than most: ./dev test package"]
fn debian_package_runs_two_nodes() {
    let bed = Testbed::new();
    let root = bed.directory.path().join("root");
    let package = build_package(bed.directory.path());
    run_ok(
        Command::new("dpkg-deb")
            .arg("--extract")
            .arg(package)
            .arg(&root),
    );
    run_two_nodes(bed, &root.join("usr/bin"));
}

#[test]
#[ignore = "it builds the last commit from scratch: ./dev test cargo-install"]
fn cargo_install_runs_two_nodes() {
    let bed = Testbed::new();
    let root = bed.directory.path().join("root");
    // `env!("CARGO")` would bypass rustup's proxy, and dependencies' toolchain files would apply.
    let mut cargo = Command::new("cargo");
    cargo.args([
        "install",
        "--locked",
        "--debug",
        "--git",
        &format!("file://{REPO_ROOT}"),
    ]);
    cargo.args(["viaduct", "viaduct-cni", "viaduct-ingress", "--root"]);
    // The three builds share their dependencies, and leave nothing behind.
    cargo.arg(&root).arg("--target-dir").arg(root.join("build"));
    run_ok(cargo.current_dir("/"));
    fs::remove_dir_all(root.join("build")).expect("the build directory");
    run_two_nodes(bed, &root.join("bin"));
}

/// A node whose programs see neither the sources nor the build directory.
struct InstalledNode {
    node: Node,
    programs: PathBuf,
    directory: PathBuf,
}

impl InstalledNode {
    /// Builds a command that runs a shell command line in the node's directory.
    fn command(&self, line: &str) -> Command {
        let build = Path::new(env!("CARGO_BIN_EXE_viaduct")).parent();
        // `cargo install --git` builds in a checkout below Cargo's home.
        let home = env::home_dir().map(|it| it.join(".cargo"));
        let cargo = env::var_os("CARGO_HOME").map(PathBuf::from).or(home);
        let script = format!(
            "set -e; for it; do [ ! -d \"$it\" ] || mount -t tmpfs hidden \"$it\"; done; \
             export PATH={}:/usr/sbin:/usr/bin; exec {line}",
            self.programs.display()
        );
        let mut command = self.node.namespace.command("unshare");
        command.args([
            "--mount",
            "--propagation=private",
            "sh",
            "-c",
            &script,
            "sh",
        ]);
        command.args(build).arg(REPO_ROOT).args(cargo);
        command.current_dir(&self.directory);
        command
    }

    /// Starts the agent, and installs the CNI plugin.
    fn start(&self, bed: &Testbed) -> Process {
        let (n, directory) = (self.node.n, self.directory.display());
        let config = format!(
            "[node]\nname = '{}'\n[underlay]\nselect = 'node-ip'\n[workers]\nmax_pods = 16\n\
             [runtime]\ndirectory = '{directory}'\nbpffs = '/sys/fs/bpf/{}'\n\
             [kubernetes]\nmanifests = '{}'\n[ingress]\n\
             [[networks]]\nname = 'default'\nvni = 1\nvtep_mac = '{}'\n\
             cluster_prefixes = ['10.244.0.0/16', 'fd00:10:244::/48']\n",
            bed.node_name(n),
            bed.id,
            bed.manifests().display(),
            vtep_mac(n),
        );
        fs::create_dir(&self.directory).expect("a directory");
        fs::write(self.directory.join("node.toml"), config).expect("written");
        let mut agent = Process::start(self.command("viaduct run --config node.toml"));
        assert_eq!(agent.line(), "ready");
        let install =
            format!("viaduct install-cni --directory {directory} --bin-dir bin --conf-dir net.d");
        run_ok(&mut self.command(&install));
        agent
    }

    /// Connects a pod through the installed plugins and conflist, as containerd does.
    fn add_pod(&self, pod: &Namespace, address: &str) {
        let list = fs::read(self.directory.join("net.d/05-viaduct.conflist")).expect("a conflist");
        let list: Value = serde_json::from_slice(&list).expect("JSON");
        let loopback = json!({ "type": "loopback" });
        for (mut config, interface) in [(loopback, "lo"), (list["plugins"][0].clone(), "eth0")] {
            config["cniVersion"] = list["cniVersion"].clone();
            config["name"] = list["name"].clone();
            config["runtimeConfig"] = json!({ "ips": [address] });
            fs::write(self.directory.join("input"), config.to_string()).expect("written");
            let (name, plugin) = (&pod.name, config["type"].as_str().expect("a type"));
            run_ok(&mut self.command(&format!(
                "env CNI_COMMAND=ADD CNI_CONTAINERID={name} CNI_NETNS=/run/netns/{name} \
                 CNI_IFNAME={interface} bin/{plugin} <input"
            )));
        }
    }
}

const WEB: &str = "\
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {clusterIP: 10.96.0.5, ports: [{port: 80}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4,
 metadata: {name: web, labels: {kubernetes.io/service-name: web}},
 ports: [{port: 9000}], endpoints: [{addresses: [10.244.2.7]}]}
---
{apiVersion: networking.k8s.io/v1, kind: IngressClass, metadata: {name: viaduct}, spec: {controller: viaduct/ingress}}
---
{apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web},
 spec: {ingressClassName: viaduct, defaultBackend: {service: {name: web, port: {number: 80}}}}}
";

/// Checks that a pod, and the ingress proxy, reach a pod on the other node.
fn run_two_nodes(mut bed: Testbed, programs: &Path) {
    let objects = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
    bed.manifest("nodes.yaml", &objects.join("---\n"));
    bed.manifest("web.yaml", WEB);
    let [a, b] = [1, 2].map(|n| InstalledNode {
        node: bed.node(n, 1),
        programs: programs.to_owned(),
        directory: bed.directory.path().join(format!("n{n}")),
    });
    let _agents = [a.start(&bed), b.start(&bed)];
    run_ok(&mut a.command(&format!("test ! -e {REPO_ROOT}/Cargo.toml")));

    let (client, web) = (bed.namespace("client"), bed.namespace("web"));
    a.add_pod(&client, "10.244.1.7");
    b.add_pod(&web, "10.244.2.7");
    client.await_ping("10.244.2.7");

    let mut server = web.command(PYTHON);
    server.arg(script("web.py")).args(["10.244.2.7", "9000"]);
    let mut server = Process::start(server);
    assert_eq!(server.line(), "ready");
    let _proxy = Process::start(a.command("viaduct ingress run --config node.toml"));
    wait_for("a response through the ingress", || {
        let response = a.node.namespace.http("http://127.0.0.1/", &[]);
        response.is_some_and(|(status, body)| status == 200 && body.contains("10.244.2.7"))
    });
}
