//! Tests the CNI plugin on two nodes with podman, containerd (through `ctr`, and through CRI with
//! `crictl`) and `cnitool`. `./dev test runtimes` installs and builds the prerequisites, and runs
//! these tests.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::common::{
    Namespace, Node, PLUGINS, Process, TestAgent, Testbed, Transport, assert_no_container_state,
    plugin, run_ok, vtep_mac, wait_for,
};

/// The hostPort that maps to each container's port 80.
const HOST_PORT: u16 = 9090;

/// A node with its agent, and a directory for its container runtime.
struct RuntimeHost {
    node: Node,
    agent: TestAgent,
    directory: PathBuf,
}

/// A running container.
struct RunningContainer {
    /// The path of the container's network namespace.
    namespace: String,
    /// The container runtime's client process, if the runtime keeps such a process running for the
    /// container's lifetime.
    _attached: Option<Process>,
}

/// A container runtime that can start and remove an idle container.
trait RuntimeDriver {
    /// Whether the runtime supports hostPort mappings.
    const SUPPORTS_HOST_PORTS: bool = true;
    /// Starts a container called `name`, with [`HOST_PORT`] mapped to it.
    fn start(&self, host: &RuntimeHost, name: &str) -> RunningContainer;
    /// Returns the commands that remove the container `name`.
    fn remove_commands(&self, host: &RuntimeHost, name: &str) -> Vec<Command>;
}

/// A guard that removes a container on drop, even if the test fails.
struct RemoveOnDrop<'a, R: RuntimeDriver>(&'a R, &'a RuntimeHost, &'a str);

impl<R: RuntimeDriver> Drop for RemoveOnDrop<'_, R> {
    fn drop(&mut self) {
        for mut command in self.0.remove_commands(self.1, self.2) {
            if std::thread::panicking() {
                let _ = command.status();
            } else {
                run_ok(&mut command);
            }
        }
    }
}

fn two_hosts(bed: &mut Testbed) -> [RuntimeHost; 2] {
    [1, 2].map(|n| {
        let node = bed.node(n, 1);
        let other = 3 - n;
        let agent = bed.agent(&node, &[], &[(other, &vtep_mac(other))], "count = 1");
        let directory = bed.directory.path().join(format!("host{n}"));
        for name in ["net.d", "bin"] {
            fs::create_dir_all(directory.join(name)).expect("a directory");
        }
        fs::copy(plugin(), directory.join("bin/viaduct-cni")).expect("the plugin");
        // Kubernetes runtimes call the `loopback` plugin for every container.
        fs::copy(Path::new(PLUGINS).join("loopback"), directory.join("bin/loopback")).expect("Debian's plugins");
        let entry = json!({
            "type": "viaduct-cni", "node": agent.name, "directory": agent.directory,
            "capabilities": { "portMappings": true },
        });
        let list = json!({ "cniVersion": "1.0.0", "cniVersions": ["1.0.0", "1.1.0"], "name": "pods", "plugins": [entry] });
        fs::write(directory.join("net.d/10-pods.conflist"), list.to_string()).expect("written");
        RuntimeHost {
            node,
            agent,
            directory,
        }
    })
}

/// Asserts that containers on two nodes reach each other by ping, TCP, UDP and hostPort, and that
/// their removal leaves nothing behind.
fn containers_reach_each_other<R: RuntimeDriver>(hosts: &[RuntimeHost; 2], runtime: &R) {
    let names = ["web", "api"];
    let removed: Vec<_> = (hosts.iter().zip(names))
        .map(|(host, name)| RemoveOnDrop(runtime, host, name))
        .collect();
    let started: Vec<_> = (hosts.iter().zip(names))
        .map(|(host, name)| runtime.start(host, name))
        .collect();
    let containers = [0, 1].map(|n| Namespace {
        name: started[n].namespace.clone(),
    });
    let _servers = containers.each_ref().map(|it| it.serve("server", &[80]));
    for (here, there, outside) in [(0, 1, "192.0.2.2"), (1, 0, "192.0.2.1")] {
        let addresses = addresses(&hosts[there], names[there]);
        assert_eq!(addresses.len(), 2, "IPv4 and IPv6");
        for address in addresses {
            containers[here].run(&format!("ping -c 3 -i 0.2 -W 1 {address}"));
            for transport in [Transport::Tcp, Transport::Udp] {
                let replied = containers[here].gets_reply(transport, &address, 80);
                assert!(replied, "{transport:?} to {address}");
            }
        }
        if R::SUPPORTS_HOST_PORTS {
            let host = &hosts[here].node.namespace;
            assert!(host.gets_reply(Transport::Tcp, outside, HOST_PORT));
        }
    }
    drop(removed);
    for host in hosts {
        assert_no_container_state(&host.node);
        let ports = format!("{:?}", host.agent.interfaces());
        let rules = host.node.namespace.agent_table();
        assert!(!ports.contains("\"vd"), "{ports}");
        assert!(!rules.contains(&HOST_PORT.to_string()), "{rules}");
        let status = host.agent.status();
        let v4 = &status.networks[0].pod_prefixes[0];
        let cooling_down = u64::try_from(v4.cooling_down).expect("a count");
        assert_eq!(
            v4.free + cooling_down,
            v4.addresses,
            "no address is allocated"
        );
        host.agent.assert_no_frame_leaks();
    }
}

/// Returns the addresses that the agent reports for the container `name`.
fn addresses(host: &RuntimeHost, name: &str) -> Vec<String> {
    let interfaces = host.agent.interfaces().interfaces;
    let interface = interfaces
        .iter()
        .find(|interface| interface.name.ends_with(name));
    let interface = interface.unwrap_or_else(|| panic!("no {name} in {interfaces:?}"));
    let addresses = interface.addresses.as_ref().expect("addresses");
    addresses.iter().map(ToString::to_string).collect()
}

/// Builds a tar archive of a root filesystem with busybox, and returns its path.
fn image(directory: &Path) -> PathBuf {
    let bin = directory.join("image/bin");
    fs::create_dir_all(&bin).expect("a directory");
    fs::copy("/bin/busybox", bin.join("busybox")).expect("busybox-static is installed");
    let _ = std::os::unix::fs::symlink("busybox", bin.join("sleep"));
    let archive = directory.join("image.tar");
    let mut pack = Command::new("tar");
    pack.arg("-C").arg(directory.join("image"));
    run_ok(pack.arg("-cf").arg(&archive).arg("."));
    archive
}

struct Podman;

impl Podman {
    fn command(host: &RuntimeHost, args: &str) -> Command {
        let directory = &host.directory;
        let file = directory.join("containers.conf");
        let path = directory.display();
        let text = format!(
            "[containers]\ndefault_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]\n[network]\nnetwork_backend = \"cni\"\n\
             cni_plugin_dirs = [\"{path}/bin\"]\nnetwork_config_dir = \"{path}/net.d\"\n\
             [engine]\ncgroup_manager = \"cgroupfs\"\nevents_logger = \"file\"\nruntime = \"runc\"\n"
        );
        fs::write(&file, text).expect("written");
        let mut command = host.node.namespace.command("podman");
        command
            .env("CONTAINERS_CONF", file)
            .args(["--storage-driver", "vfs"]);
        for (option, name) in [
            ("--root", "root"),
            ("--runroot", "run"),
            ("--tmpdir", "tmp"),
        ] {
            command.arg(option).arg(directory.join(name));
        }
        command.args(args.split(' '));
        command
    }

    fn import(host: &RuntimeHost, archive: &Path) {
        let words = format!(
            "import --change CMD=[\"/bin/sleep\",\"3600\"] {} box",
            archive.display()
        );
        run_ok(&mut Self::command(host, &words));
    }
}

impl RuntimeDriver for Podman {
    fn start(&self, host: &RuntimeHost, name: &str) -> RunningContainer {
        let run = format!("run -d --name {name} --net pods -p {HOST_PORT}:80 box");
        run_ok(&mut Self::command(host, &run));
        let request = format!("inspect -f {{{{.State.Pid}}}} {name}");
        let pid = run_ok(&mut Self::command(host, &request));
        RunningContainer {
            namespace: format!("/proc/{}/ns/net", pid.trim()),
            _attached: None,
        }
    }

    fn remove_commands(&self, host: &RuntimeHost, name: &str) -> Vec<Command> {
        vec![Self::command(host, &format!("rm -f -t 0 {name}"))]
    }
}

#[test]
#[ignore = "needs podman, containerd, runc and busybox-static"]
fn podman_containers_get_a_network() {
    let mut bed = Testbed::new();
    let hosts = two_hosts(&mut bed);
    let archive = image(bed.directory.path());
    for host in &hosts {
        Podman::import(host, &archive);
    }
    containers_reach_each_other(&hosts, &Podman);
}

/// Starts containerd on each node, and imports a container image into each instance.
fn containerd(bed: &Testbed, hosts: &[RuntimeHost; 2]) -> [Process; 2] {
    let archive = image(bed.directory.path());
    let saved = bed.directory.path().join("box.tar");
    Podman::import(&hosts[0], &archive);
    // Save the image in a format that containerd imports.
    run_ok(&mut Podman::command(
        &hosts[0],
        &format!("save -o {} box", saved.display()),
    ));
    hosts.each_ref().map(|host| {
        let directory = host.directory.display();
        let file = host.directory.join("containerd.toml");
        let text = format!(
            "version = 2\nroot = \"{directory}/containerd\"\nstate = \"{directory}/state\"\n[grpc]\naddress = \"{directory}/s.sock\"\n\
             [plugins.\"io.containerd.grpc.v1.cri\"]\nsandbox_image = \"localhost/box:latest\"\nrestrict_oom_score_adj = true\n\
             disable_apparmor = true\n[plugins.\"io.containerd.grpc.v1.cri\".containerd]\nsnapshotter = \"native\"\n\
             [plugins.\"io.containerd.grpc.v1.cri\".cni]\nbin_dir = \"{directory}/bin\"\nconf_dir = \"{directory}/net.d\"\n"
        );
        fs::write(&file, text).expect("written");
        let mut command = host.node.namespace.command("containerd");
        let log = fs::File::create(host.directory.join("log")).expect("a log");
        command.arg("--config").arg(file).stderr(log);
        let process = Process::start(command);
        wait_for("containerd", || host.directory.join("s.sock").exists());
        let import = format!("-n k8s.io images import --snapshotter native {}", saved.display());
        run_ok(&mut ctr(host, &import));
        run_ok(&mut ctr(host, &import.replace("k8s.io", "default")));
        process
    })
}

/// Builds a `ctr` command. `ctr` reads the CNI plugin and configuration from the default paths, so
/// the host's directories are bind-mounted there.
fn ctr(host: &RuntimeHost, args: &str) -> Command {
    let mut command = host.node.namespace.command("unshare");
    let mounts = "set -e; for place in cni:net.d:/etc/cni cni:bin:/opt/cni; do IFS=: read -r _ name at <<EOT\n$place\nEOT\n\
        mkdir -p $at; mount -t tmpfs none $at; mkdir $at/$name; mount --bind \"$0/$name\" $at/$name; done; exec \"$@\"";
    command.args(["--mount", "bash", "-c", mounts]);
    command.arg(&host.directory).args(["ctr", "-a"]);
    command.arg(host.directory.join("s.sock"));
    command.args(args.split(' '));
    command
}

struct Ctr;

impl RuntimeDriver for Ctr {
    const SUPPORTS_HOST_PORTS: bool = false;

    fn start(&self, host: &RuntimeHost, name: &str) -> RunningContainer {
        // The `ctr` process owns the container's network, so it must keep running.
        let run = "run --rm --cni --snapshotter native localhost/box:latest";
        let attached = Process::start(ctr(host, &format!("{run} {name} /bin/sleep 3600")));
        let mut pid = String::new();
        wait_for("the container", || {
            let tasks = run_ok(&mut ctr(host, "tasks ls"));
            let mut running = tasks.lines().filter(|line| line.contains("RUNNING"));
            let found = running.find_map(|line| line.split_whitespace().nth(1));
            found.unwrap_or_default().clone_into(&mut pid);
            !pid.is_empty()
        });
        RunningContainer {
            namespace: format!("/proc/{pid}/ns/net"),
            _attached: Some(attached),
        }
    }

    fn remove_commands(&self, host: &RuntimeHost, name: &str) -> Vec<Command> {
        vec![ctr(host, &format!("tasks kill -s SIGKILL {name}"))]
    }
}

#[test]
#[ignore = "needs podman, containerd, runc and busybox-static"]
fn containerd_containers_get_a_network() {
    let mut bed = Testbed::new();
    let hosts = two_hosts(&mut bed);
    let _daemons = containerd(&bed, &hosts);
    containers_reach_each_other(&hosts, &Ctr);
}

/// Runs pods through CRI, as the kubelet does.
struct Crictl;

impl Crictl {
    fn command(host: &RuntimeHost, args: &str) -> Command {
        let program = env::var("CRICTL").expect("./dev test runtimes builds it");
        let mut command = host.node.namespace.command(&program);
        let socket = format!("unix://{}/s.sock", host.directory.display());
        command.args(["-r", &socket, "-i", &socket]);
        command.args(args.split(' '));
        command
    }
}

impl RuntimeDriver for Crictl {
    fn start(&self, host: &RuntimeHost, name: &str) -> RunningContainer {
        let write = |file: &str, value: Value| {
            let path = host.directory.join(file);
            fs::write(&path, value.to_string()).expect("written");
            path.display().to_string()
        };
        let pod = json!({
            "metadata": { "name": name, "namespace": "shop", "uid": format!("uid-{name}") },
            "port_mappings": [{ "container_port": 80, "host_port": HOST_PORT }],
            "log_directory": host.directory, "linux": {},
        });
        let container = json!({
            "metadata": { "name": "main" }, "image": { "image": "localhost/box:latest" },
            "command": ["/bin/sleep", "3600"], "linux": {},
        });
        let (pod, container) = (write("pod.json", pod), write("container.json", container));
        let does = |words: &str| run_ok(&mut Self::command(host, words)).trim().to_owned();
        let id = does(&format!("runp {pod}"));
        let inside = does(&format!("create {id} {container} {pod}"));
        does(&format!("start {inside}"));
        let output: Value =
            serde_json::from_str(&does(&format!("inspect {inside}"))).expect("JSON");
        RunningContainer {
            namespace: format!("/proc/{}/ns/net", output["info"]["pid"]),
            _attached: None,
        }
    }

    fn remove_commands(&self, host: &RuntimeHost, _: &str) -> Vec<Command> {
        vec![Self::command(host, "rmp -f -a")]
    }
}

#[test]
#[ignore = "needs crictl, podman, containerd, runc and busybox-static"]
fn cri_pods_get_a_network() {
    let mut bed = Testbed::new();
    let hosts = two_hosts(&mut bed);
    let _daemons = containerd(&bed, &hosts);
    containers_reach_each_other(&hosts, &Crictl);
}

/// The CNI project's `cnitool`, which connects network namespaces without a runtime.
struct Cnitool(Vec<Namespace>);

impl Cnitool {
    fn command(&self, host: &RuntimeHost, verb: &str, name: &str) -> Command {
        let program = env::var("CNITOOL").expect("./dev test runtimes builds it");
        let mut all = self.0.iter();
        let inside = all.find(|it| it.name.ends_with(name)).expect("a namespace");
        let ports = json!({ "portMappings": [{ "hostPort": HOST_PORT, "containerPort": 80, "protocol": "tcp" }] });
        let mut command = host.node.namespace.command(&program);
        command
            .env("CNI_PATH", host.directory.join("bin"))
            .env("NETCONFPATH", host.directory.join("net.d"))
            .env("CNI_ARGS", format!("K8S_POD_NAME={name}"))
            .env("CAP_ARGS", ports.to_string())
            .args([verb, "pods"])
            .arg(format!("/run/netns/{}", inside.name));
        command
    }
}

impl RuntimeDriver for Cnitool {
    fn start(&self, host: &RuntimeHost, name: &str) -> RunningContainer {
        for verb in ["status", "add", "check"] {
            run_ok(&mut self.command(host, verb, name));
        }
        let mut all = self.0.iter();
        let inside = all.find(|it| it.name.ends_with(name)).expect("a namespace");
        RunningContainer {
            namespace: format!("/run/netns/{}", inside.name),
            _attached: None,
        }
    }

    fn remove_commands(&self, host: &RuntimeHost, name: &str) -> Vec<Command> {
        vec![self.command(host, "del", name)]
    }
}

#[test]
#[ignore = "needs cnitool"]
fn cnitool_namespaces_get_a_network() {
    let mut bed = Testbed::new();
    let hosts = two_hosts(&mut bed);
    let namespaces = ["web", "api"].map(|name| bed.namespace(name));
    containers_reach_each_other(&hosts, &Cnitool(namespaces.into()));
}
