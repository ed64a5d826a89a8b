//! A cluster with two memif pods, and checks of the path that their packets take.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use viaduct_router::memif::ClientOptions;

use crate::common::{
    AgentSetup, Flow, LONG_HEARTBEAT, MEMIF_CONFIG, MemifApp, Namespace, Pod, Reply, SMALL,
    TestAgent, TestAttachMode, Topology, TopologyBuilder, Transport, socket_address, wait_for,
};

/// The servers' port, which is the first memif port.
pub(super) const PORT: u16 = 4000;
pub(super) const MEMIF_PORTS: &str = "tcp:4000-4999,udp:4000-4999,udp:5000";
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);
pub(super) const TRANSPORTS: [Transport; 2] = [Transport::Tcp, Transport::Udp];
const ROUND_TRIPS: u64 = 10;

/// The path of a memif packet. The order is that of [`TestAgent::count_memif`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Path {
    Leased,
    Ordinary,
}

/// The memif pods `app` and `twin` and the pod `near` on the first node, and `far` on the last.
/// Each serves [`PORT`] under its name. The kernel of a memif pod replies as `eth0`.
pub(super) struct Rig<const NODES: usize = 2> {
    pub(super) apps: [MemifApp; 2],
    pub(super) cluster: Topology<4, NODES>,
}

impl<const NODES: usize> Rig<NODES> {
    pub(super) fn new(mode: TestAttachMode, workers: u8) -> Self {
        Self::start(TopologyBuilder::new(), mode, workers, |_| json!({}))
    }

    pub(super) fn start(
        hosts: TopologyBuilder<NODES>,
        mode: TestAttachMode,
        workers: u8,
        runtime_config: impl Fn(&str) -> Value,
    ) -> Self {
        let setup = AgentSetup {
            attach_mode: Some(mode),
            workers: &format!("{LONG_HEARTBEAT}\ncount = {workers}"),
            kernel_fallback: "masquerade = true",
            more: &format!("services = true\n{MEMIF_CONFIG}[metrics]\nlisten = ['127.0.0.1:7951']"),
            ..AgentSetup::default()
        };
        let pods = [
            (1, "app"),
            (1, "twin"),
            (1, "near"),
            (hosts.nodes[NODES - 1].n, "far"),
        ];
        let mut cluster = hosts.start_with_cni(pods, &setup, runtime_config);
        for name in ["app", "twin"] {
            cluster.bed.request_memif(name, MEMIF_PORTS);
        }
        let mut apps = [0, 1].map(|it| cluster.bed.memif_app(&cluster.pods[it]));
        let mut servers = vec![cluster.outside.serve("outside", &[PORT])];
        for (pod, name) in cluster.pods.iter().zip(["eth0", "eth0", "near", "far"]) {
            servers.push(pod.namespace.serve(name, &[PORT]));
        }
        for (app, name) in apps.iter_mut().zip(["app", "twin"]) {
            servers.push(app.namespace.serve(name, &[PORT]));
            app.connect(&ClientOptions::default());
        }
        cluster.pods[0].namespace.await_ping(&cluster.pods[3].v4());
        Self {
            apps,
            cluster: cluster.with_servers(servers),
        }
    }

    pub(super) const fn agent(&self) -> &TestAgent {
        &self.cluster.agents[0]
    }

    /// Frees the memif port of `app` for another client.
    pub(super) fn disconnect_app(&mut self) {
        self.apps[0].disconnect();
        self.cluster.pods[0].namespace.await_no_memif_tap();
    }

    /// Changes the annotation of `app`, and waits until its previous port has closed.
    pub(super) fn annotate_app(&mut self, items: &str) {
        self.disconnect_app();
        let (app, bed) = (&self.cluster.pods[0].namespace, &self.cluster.bed);
        let client = app.memif_client(&ClientOptions::default());
        let objects = std::fs::read_to_string(bed.manifests().join("pods.yaml")).unwrap();
        bed.manifest("pods.yaml", &objects.replacen(MEMIF_PORTS, items, 1));
        wait_for("the disconnection", || !client.is_connected());
    }

    /// Isolates `app` in both directions, except for UDP to [`PORT`].
    pub(super) fn isolate_app(&self) {
        let rules = json!([{ "ports": [{ "protocol": "UDP", "port": PORT }] }]);
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": { "name": "app", "namespace": "shop" },
            "spec": {
                "podSelector": { "matchLabels": { "app": "app" } },
                "ingress": rules, "egress": rules,
            },
        });
        (self.cluster.bed).manifest("policy.yaml", &policy.to_string());
        wait_for("the policy", || self.agent().status().isolated == 1);
    }

    /// Returns whether a series of round trips takes the `expected` paths from `pod` and to it.
    pub(super) fn takes(&self, pod: &Pod, flow: &mut Flow, expected: [Path; 2]) -> bool {
        let counts = self.agent().count_memif(pod, || {
            for _ in 0..ROUND_TRIPS {
                exchange(flow, SMALL);
            }
        });
        // A worker may not have counted the last packet yet.
        (0..2).all(|direction| counts[expected[direction] as usize][direction] >= ROUND_TRIPS - 1)
    }

    pub(super) fn await_paths(&self, pod: &Pod, flow: &mut Flow, expected: [Path; 2]) {
        let what = format!("{expected:?} for {}", describe(flow));
        wait_for(&what, || self.takes(pod, flow, expected));
    }
}

pub(super) fn addresses(pod: &Pod) -> [String; 2] {
    [pod.v4(), pod.v6()]
}

/// Returns a memif port that no flow has used.
pub(super) fn unused_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(PORT + 1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Opens a flow from an unused memif port.
pub(super) fn open(from: &Namespace, transport: Transport, to: &str, port: u16) -> Flow {
    let flow = from.flow(transport, socket_address(to, port), unused_port());
    flow.expect("a route")
}

/// Opens a flow to each address with each transport.
pub(super) fn open_all(from: &Namespace, to: &[String; 2], port: u16) -> Vec<Flow> {
    let both = |to: &String| TRANSPORTS.map(|it| open(from, it, to, port));
    to.iter().flat_map(both).collect()
}

pub(super) fn describe(flow: &Flow) -> String {
    let ends = [flow.socket.local_addr(), flow.socket.peer_addr()];
    let ends = ends.map(|it| it.ok()?.as_socket());
    format!("{:?} {ends:?}", flow.socket.r#type())
}

/// Exchanges a message of `length` bytes each way.
#[track_caller]
pub(super) fn exchange(flow: &mut Flow, length: usize) -> Reply {
    match flow.exchange([length; 2], TIMEOUT) {
        Ok(reply) => reply,
        Err(error) => panic!("{length} bytes on {}: {error}", describe(flow)),
    }
}

pub(super) fn bind(namespace: &Namespace, address: &str, port: u16) -> UdpSocket {
    let socket = namespace
        .enter(|| UdpSocket::bind((address, port)))
        .unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Sends a datagram between two bound sockets, and asserts that it is the next to arrive.
#[track_caller]
pub(super) fn deliver(from: &UdpSocket, to: &UdpSocket, payload: &[u8]) {
    from.send_to(payload, to.local_addr().unwrap()).unwrap();
    assert_eq!(receive(to), payload);
}

#[track_caller]
pub(super) fn receive(socket: &UdpSocket) -> Vec<u8> {
    let mut buffer = [0; 2048];
    let length = socket.recv(&mut buffer).expect("a datagram");
    buffer[..length].to_vec()
}
