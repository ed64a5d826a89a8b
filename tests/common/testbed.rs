//! A test's bridge, namespaces and bpffs pins, which are removed on drop.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use tempfile::TempDir;

use super::{Namespace, Node, Pod, needs, run_ok, watchdog};

static NEXT: AtomicU32 = AtomicU32::new(0);
pub(super) const BPFFS: &str = "/sys/fs/bpf";
const BPF_FS_MAGIC: rustix::fs::FsWord = 0xcafe_4a11;

fn remove_pins(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            remove_pins(&entry.path());
        } else {
            let _ = fs::remove_file(entry.path());
        }
    }
    let _ = fs::remove_dir(directory);
}

/// A test topology: a bridge, and the namespaces that a test connects to it.
pub struct Testbed {
    pub id: String,
    pub directory: TempDir,
    namespaces: Vec<String>,
}

impl Testbed {
    /// Skips the test unless this machine can run a testbed.
    pub fn need() {
        needs::root();
        // Helpers also start these from shell scripts, where a missing one would go unnoticed.
        needs::programs(
            "/usr/bin/python3 conntrack curl ethtool jq openssl ping socat sysctl tcpdump",
        );
    }

    pub fn new() -> Self {
        assert!(
            Path::new("/proc/self/ns/net").exists(),
            "network namespaces are needed"
        );
        Self::need();
        assert!(
            rustix::fs::statfs(BPFFS).is_ok_and(|it| it.f_type == BPF_FS_MAGIC),
            "no BPF filesystem: mount -t bpf bpf {BPFFS} (./dev setup does)"
        );
        watchdog::start();
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let id = format!("{}{number}", watchdog::prefix());
        let directory = tempfile::Builder::new().prefix(&format!("{id}-")).tempdir();
        let mut testbed = Self {
            id,
            directory: directory.expect("a temporary directory"),
            namespaces: Vec::new(),
        };
        let switch = testbed.namespace("sw");
        switch.ip(&["link add br0 type bridge", "link set br0 up"]);
        // The other namespaces are created from this one, and so get TCP hash tables of their own.
        // Listing their sockets then does not scan the host's large table. Needs Linux 6.1.
        let _ = switch.enter(|| fs::write("/proc/sys/net/ipv4/tcp_child_ehash_entries", "16384"));
        testbed
    }

    pub fn namespace(&mut self, name: &str) -> Namespace {
        let namespace = Namespace {
            name: format!("{}-{name}", self.id),
        };
        let add = || run_ok(Command::new("ip").args(["netns", "add", &namespace.name]));
        match self.namespaces.first().cloned() {
            Some(switch) => Namespace { name: switch }.enter(add),
            None => add(),
        };
        self.namespaces.push(namespace.name.clone());
        namespace.run("ip link set lo up");
        namespace.enter(|| {
            for devices in ["all", "default"] {
                let sysctl = format!("/proc/sys/net/ipv6/conf/{devices}/accept_dad");
                fs::write(sysctl, "0").expect("IPv6");
            }
        });
        namespace
    }

    /// Adds the client 198.51.100.2 behind `gateway`, which forwards at most 1,300 bytes to it.
    ///
    /// The limit is a route's. A smaller MTU on one end of the veth pair would also drop the
    /// client's own large packets, without an ICMP error, unless they are GSO packets.
    pub fn client_behind_small_mtu(&mut self, gateway: &Namespace) -> Namespace {
        let home = self.namespace("home");
        for command in [
            &format!(
                "ip link add home up type veth peer name eth0 netns {}",
                home.name
            ),
            "ip address add 198.51.100.1/24 dev home noprefixroute",
            "ip route add 198.51.100.0/24 dev home mtu lock 1300",
            "sysctl -qw net.ipv4.ip_forward=1",
        ] {
            gateway.run(command);
        }
        for command in [
            "ip address add 198.51.100.2/24 dev eth0",
            "ip link set eth0 up",
            "ip route add default via 198.51.100.1",
        ] {
            home.run(command);
        }
        home
    }

    /// Creates `count` unconfigured namespaces with one `ip` call.
    pub fn namespaces(&mut self, name: &str, count: usize) -> Vec<Namespace> {
        let names = (0..count).map(|n| format!("{}-{name}{n}", self.id));
        let names: Vec<_> = names.collect();
        let batch = self.directory.path().join("batch");
        let lines = names.iter().map(|it| format!("netns add {it}\n"));
        fs::write(&batch, lines.collect::<String>()).expect("a file");
        self.namespaces.extend(names.iter().cloned());
        run_ok(Command::new("ip").arg("-batch").arg(&batch));
        names.into_iter().map(|name| Namespace { name }).collect()
    }

    /// Creates node N, whose `eth0` (192.0.2.N, fd00:99::N) is connected to the testbed's bridge.
    /// `eth0` and the node's pod interfaces have `queues` queues each.
    pub fn node(&mut self, n: u8, queues: u8) -> Node {
        let node = Node {
            n,
            queues,
            namespace: self.namespace(&format!("n{n}")),
            switch_port: format!("u{n}"),
            switch: Namespace {
                name: format!("{}-sw", self.id),
            },
        };
        node.plug();
        node
    }

    /// Creates a pod on node N with the addresses 10.244.N.host and fd00:10:244:N::host.
    pub fn pod(&mut self, node: &Node, name: &str, host: u8) -> Pod {
        self.pod_with(node, name, host, node.queues, false)
    }

    /// Creates a pod whose veth pair has `queues` queues at both ends.
    pub fn pod_with_queues(&mut self, node: &Node, name: &str, host: u8, queues: u8) -> Pod {
        self.pod_with(node, name, host, queues, false)
    }

    /// Creates a pod whose addresses are in on-link /24 and /64 subnets, instead of being /32 and
    /// /128 addresses.
    pub fn subnet_pod(&mut self, node: &Node, name: &str, host: u8) -> Pod {
        self.pod_with(node, name, host, node.queues, true)
    }

    fn pod_with(&mut self, node: &Node, name: &str, host: u8, queues: u8, on_subnet: bool) -> Pod {
        let pod = Pod {
            queues,
            on_subnet,
            ..self.unplugged_pod(node, name, host)
        };
        pod.plug(node);
        pod
    }

    pub(super) fn unplugged_pod(&mut self, node: &Node, name: &str, host: u8) -> Pod {
        Pod {
            namespace: self.namespace(&format!("n{}{name}", node.n)),
            interface: format!("veth-{name}"),
            n: node.n,
            host,
            queues: node.queues,
            on_subnet: false,
        }
    }

    /// Returns the bpffs pins of the BPF links that the named agent has attached to devices.
    pub fn pinned_links(&self, agent: &str) -> Vec<PathBuf> {
        let pins = fs::read_dir(self.pins().join(agent)).into_iter().flatten();
        let pins = pins.flatten().map(|pin| pin.path());
        let is_link = |pin: &PathBuf| pin.to_string_lossy().contains("/link-");
        pins.filter(is_link).collect()
    }

    pub fn pins(&self) -> PathBuf {
        Path::new(BPFFS).join(&self.id)
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        for name in &self.namespaces {
            let _ = Command::new("ip").args(["netns", "delete", name]).output();
        }
        remove_pins(&self.pins());
    }
}
