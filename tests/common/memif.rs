//! A memif application with a real network stack: a thread bridges a pod's memif port to a TAP
//! device in a further namespace, which has the pod's MAC and IPs.

use std::fs;
use std::io::{IoSlice, PipeReader, PipeWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use rustix::event::{PollFd, PollFlags, poll};
use serde_json::Value;
use viaduct_api::interfaces::Memif;
use viaduct_router::Tap;
use viaduct_router::memif::{Client, ClientOptions};

use super::{Namespace, Pod, TestAgent, Testbed, decode, wait_for};

/// The configuration that allows memif in the namespace `shop`.
pub const MEMIF_CONFIG: &str = "[memif]\nenabled = true\nnamespaces = ['shop']\n";
const DEVICE: &str = "viaduct-e0";

/// The sockets in `namespace` send and receive through memif while this is connected.
pub struct MemifApp {
    pub namespace: Namespace,
    pod: Namespace,
    tap: Arc<Tap>,
    /// The thread ends when the pipe closes.
    bridge: Option<(PipeWriter, JoinHandle<()>)>,
}

impl Testbed {
    /// Annotates a Pod object that a `TopologyBuilder` has written.
    pub fn request_memif(&self, pod: &str, ports: &str) {
        let objects = fs::read_to_string(self.manifests().join("pods.yaml")).expect("the pods");
        let name = format!("name: veth-{pod},");
        let annotated = format!("{name} annotations: {{viaduct/memif-ports: '{ports}'}},");
        self.manifest("pods.yaml", &objects.replace(&name, &annotated));
    }

    /// Creates an application for `pod`, and does not connect it.
    pub fn memif_app(&mut self, pod: &Pod) -> MemifApp {
        let namespace = self.namespace(&format!("n{}m{}", pod.n, pod.host));
        let tap = namespace.enter(|| {
            let tap = Tap::create().expect("a TAP device");
            let sysctl = format!("/proc/sys/net/ipv6/conf/{DEVICE}/disable_ipv6");
            fs::write(sysctl, "0").expect("IPv6");
            tap
        });
        // memif has no offloads.
        namespace.run(&format!("ethtool -K {DEVICE} tx off"));
        let links: Value = decode(&pod.namespace.interface(&["-j"], "eth0"));
        namespace.ip(&[
            &format!("link set {DEVICE} mtu {}", links[0]["mtu"]),
            &format!("link set {DEVICE} address {}", links[0]["address"]),
            &format!("address add {}/32 dev {DEVICE}", pod.v4()),
            &format!("address add {}/128 dev {DEVICE} nodad", pod.v6()),
            &format!("route add default via 169.254.1.1 dev {DEVICE} onlink"),
            &format!("route add ::/0 via fe80::1 dev {DEVICE}"),
        ]);
        MemifApp {
            namespace,
            pod: pod.namespace.clone(),
            tap: Arc::new(tap),
            bridge: None,
        }
    }
}

impl Namespace {
    /// Waits until the agent has removed the TAP device of a memif connection from this pod.
    pub fn await_no_memif_tap(&self) {
        wait_for("the TAP device to go", || {
            !self.has_interface("viaduct-memif")
        });
    }

    pub fn has_interface(&self, name: &str) -> bool {
        self.enter(|| nix::net::if_::if_nametoindex(name).is_ok())
    }

    /// Connects to the pod's memif socket, as soon as that accepts a client.
    pub fn memif_client(&self, options: &ClientOptions) -> Client {
        let mut client = None;
        wait_for(&format!("a memif connection in {}", self.name), || {
            let result = self.enter(|| Client::connect("@viaduct/memif", options));
            client = result.ok();
            client.is_some()
        });
        client.expect("a client")
    }
}

impl MemifApp {
    pub fn connect(&mut self, options: &ClientOptions) {
        self.disconnect();
        let (client, tap) = (self.pod.memif_client(options), Arc::clone(&self.tap));
        let (stopped, stop) = std::io::pipe().expect("a pipe");
        // Clear each receive ring's flags, so that interrupts are on outside `Client::wait` too.
        for ring in options.queues..2 * options.queues {
            let flags = u64::from(ring) * (128 + (16 << options.log2_ring_size)) + 4;
            client
                .memory()
                .write_all_at(&[0; 2], flags)
                .expect("a ring");
        }
        let queues = options.queues.into();
        let thread = thread::spawn(move || bridge(client, queues, &tap, &stopped));
        self.bridge = Some((stop, thread));
    }

    pub const fn is_connected(&self) -> bool {
        self.bridge.is_some()
    }

    pub fn disconnect(&mut self) {
        if let Some((stop, thread)) = self.bridge.take() {
            drop(stop);
            thread.join().expect("no panic");
        }
    }
}

/// Copies frames both ways. It sleeps without a timeout, so a missing interrupt stalls the traffic.
fn bridge(mut client: Client, queues: usize, tap: &Tap, stopped: &PipeReader) {
    let virtio_header = vec![0; if tap.tunnel_gso { 24 } else { 12 }];
    let (mut file, mut buffer) = (&tap.file, vec![0; 1 << 16]);
    loop {
        for queue in 0..queues {
            let _ = (&client.interrupts()[queues + queue]).read_exact(&mut [0; 8]);
            while let Some(length) = client.receive(queue, &mut buffer) {
                let parts = [&virtio_header[..], &buffer[..length]].map(IoSlice::new);
                let _ = file.write_vectored(&parts);
            }
        }
        while let Ok(length) = file.read(&mut buffer) {
            let frame = &buffer[virtio_header.len()..length];
            // The low byte of the source port selects the queue.
            let port = frame[if frame[12] == 0x86 { 55 } else { 35 }];
            client.send(usize::from(port) % queues, frame);
        }
        client.flush();
        let interrupts = client.interrupts()[queues..].iter().map(AsFd::as_fd);
        let all = [stopped.as_fd(), file.as_fd()]
            .into_iter()
            .chain(interrupts);
        let mut all: Vec<_> = all
            .map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN))
            .collect();
        if poll(&mut all, None).is_ok() && !all[0].revents().is_empty() {
            return;
        }
    }
}

impl TestAgent {
    /// Returns the state of a pod's memif port.
    pub fn memif(&self, pod: &Pod) -> Memif {
        let mut interfaces = self.interfaces().interfaces.into_iter();
        let interface = interfaces.find(|it| it.interface.as_ref() == Some(&pod.interface));
        interface.and_then(|it| it.memif).expect("a memif port")
    }

    /// Counts a pod's memif packets during `traffic`. Returns the leased ones and those on the
    /// ordinary path, each from the pod and to it.
    pub fn count_memif(&self, pod: &Pod, traffic: impl FnOnce()) -> [[u64; 2]; 2] {
        let read = || {
            let it = self.memif(pod);
            [it.rx_packets, it.tx_packets, it.rx_ordinary, it.tx_ordinary]
        };
        let before = read();
        traffic();
        let after = read();
        let [rx, tx, rx_ordinary, tx_ordinary] = std::array::from_fn(|it| after[it] - before[it]);
        let leased = [
            rx.saturating_sub(rx_ordinary),
            tx.saturating_sub(tx_ordinary),
        ];
        [leased, [rx_ordinary, tx_ordinary]]
    }
}
