//! A two-node cluster under policies, and the paths between its pods.

use std::cell::RefCell;
use std::fmt;
use std::thread::sleep;
use std::time::Duration;

use viaduct_api::interfaces::InterfaceState;

use super::sockets::{Connection, End, Received, Sockets};
use crate::common::{
    Node, Pod, TestAgent, TestAttachMode, Testbed, Transport, VtepAnnotation, wait_for,
};

/// A time after which an idle verdict has expired (`OFFLOAD_EXPIRY`).
pub(super) const EXPIRY: Duration = Duration::from_millis(3200);
/// The ports of `db` that the policies allow at first.
const ALLOWED_PORTS: &str =
    "{port: 9000, endPort: 9099}, {port: 50000}, {protocol: UDP, port: 9000}";

/// A client, a server, an address family and ports.
#[derive(Clone, Copy)]
pub(super) struct Path<'a> {
    pub(super) client: &'a Pod,
    pub(super) server: &'a Pod,
    pub(super) is_ipv6: bool,
    /// 0 selects an unused high port.
    pub(super) client_port: u16,
    pub(super) port: u16,
}

impl Path<'_> {
    pub(super) fn with_ports(mut self, client_port: u16, port: u16) -> Self {
        (self.client_port, self.port) = (client_port, port);
        self
    }

    /// Returns the path on which the server is the client.
    pub(super) fn reversed(mut self) -> Self {
        (self.client, self.server) = (self.server, self.client);
        self
    }

    pub(super) fn address(self, pod: &Pod) -> String {
        if self.is_ipv6 { pod.v6() } else { pod.v4() }
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [client, server] = [self.client, self.server].map(|pod| &pod.namespace.name);
        let (client_port, address, port) = (self.client_port, self.address(self.server), self.port);
        write!(
            f,
            "{client} port {client_port} to {server} ({address}) port {port}"
        )
    }
}

/// One direction of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Direction {
    FromClient,
    FromServer,
}

impl Direction {
    pub(super) const ALL: [Self; 2] = [Self::FromClient, Self::FromServer];

    /// Orders a client and a server as `[sender, receiver]`.
    pub(super) fn order<T>(self, client: T, server: T) -> [T; 2] {
        match self {
            Self::FromClient => [client, server],
            Self::FromServer => [server, client],
        }
    }
}

/// A TCP segment that one end of an idle connection sends.
#[derive(Clone, Copy, Debug)]
pub(super) enum Segment {
    Data,
    Fin,
    Rst,
}

impl Segment {
    /// Returns the result at the peer if the segment arrives.
    pub(super) fn effect(self) -> Received {
        match self {
            Self::Data => Received::Bytes(1),
            Self::Fin => Received::Eof,
            Self::Rst => Received::Reset,
        }
    }
}

/// A connection that the fast path has opened, and the next segment on it.
pub(super) struct IdleConnection<'a> {
    pub(super) connection: Connection<'a>,
    pub(super) segment: Segment,
    pub(super) direction: Direction,
}

impl IdleConnection<'_> {
    /// Returns the sockets as `[sender, receiver]`.
    pub(super) fn ends(&self) -> [&End; 2] {
        let Connection { client, server, .. } = &self.connection;
        self.direction.order(client, server)
    }

    pub(super) fn send_segment(&self) {
        let [sender, _] = self.ends();
        match self.segment {
            Segment::Data => sender.send(1),
            Segment::Fin => sender.fin(),
            Segment::Rst => sender.rst(),
        }
    }
}

impl fmt::Display for IdleConnection<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (segment, direction, path) = (self.segment, self.direction, self.connection.path);
        write!(f, "{segment:?} {direction:?} on {path}")
    }
}

/// Two nodes. The server `db` is on the first, and each node has a pod `web` and a pod `other`.
pub(super) struct Cluster {
    // Field order is drop order: the agents log to the testbed's directory.
    pub(super) sockets: Sockets,
    pub(super) agents: RefCell<[TestAgent; 2]>,
    pub(super) nodes: [Node; 2],
    pub(super) db: Pod,
    pub(super) web: [Pod; 2],
    pub(super) other: [Pod; 2],
    pub(super) bed: Testbed,
}

impl Cluster {
    /// Builds the cluster with the NetworkPolicy objects in `policies`.
    pub(super) fn new(policies: &str) -> Self {
        let mut bed = Testbed::new();
        let nodes = [bed.node(1, 1), bed.node(2, 1)];
        let [a, b] = &nodes;
        let db = bed.pod(a, "db", 2);
        let web = [bed.pod(a, "web1", 3), bed.pod(b, "web2", 3)];
        let other = [bed.pod(a, "other1", 4), bed.pod(b, "other2", 4)];
        let objects = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
        bed.manifest("nodes.yaml", &objects.join("---\n"));
        let objects = [
            bed.pod_object(&db, "db"),
            bed.pod_object(&web[0], "web"),
            bed.pod_object(&web[1], "web"),
            bed.pod_object(&other[0], "other"),
            bed.pod_object(&other[1], "other"),
        ];
        bed.manifest("pods.yaml", &objects.concat());
        bed.manifest("policies.yaml", policies);
        let agents = [
            bed.service_agent_with(a, &[&db, &web[0], &other[0]], "policies = true\n"),
            bed.service_agent_with(b, &[&web[1], &other[1]], "policies = true\n"),
        ];
        let cluster = Self {
            sockets: Sockets::default(),
            agents: RefCell::new(agents),
            nodes,
            db,
            web,
            other,
            bed,
        };
        cluster.await_routes();
        cluster.await_selected(&cluster.db);
        cluster
    }

    /// Builds a cluster in which `db` and `web` are isolated, and `web` may reach
    /// [`ALLOWED_PORTS`]. Skips the test if the attach mode has no fast path.
    pub(super) fn isolated() -> Self {
        TestAttachMode::need_fast_path();
        let cluster = Self::new(&isolating_policies(ALLOWED_PORTS));
        cluster.await_isolation();
        cluster
    }

    /// Suspends the agents until the verdicts have expired, so that the kernel evaluates `traffic`.
    pub(super) fn without_verdicts(&self, traffic: impl FnOnce()) {
        let signal = |name| self.agents.borrow().iter().for_each(|it| it.signal(name));
        signal("-STOP");
        sleep(EXPIRY);
        traffic();
        signal("-CONT");
    }

    pub(super) fn await_routes(&self) {
        let agents = self.agents.borrow();
        agents[0].await_routes(&[2]);
        agents[1].await_routes(&[1]);
    }

    /// Waits until the pod's agent reports that a policy selects the pod.
    fn await_selected(&self, pod: &Pod) {
        let agent = &self.agents.borrow()[usize::from(pod.n) - 1];
        wait_for(&format!("a policy to select {}", pod.interface), || {
            let mut interfaces = agent.interfaces().interfaces.into_iter();
            interfaces.any(|it| {
                it.interface.as_ref() == Some(&pod.interface) && it.state == InterfaceState::Kernel
            })
        });
    }

    /// Waits until both nodes enforce the policies and cache their verdicts.
    pub(super) fn await_isolation(&self) {
        for pod in [&self.db, &self.web[0], &self.web[1]] {
            self.await_selected(pod);
        }
        for path in self.paths(9000) {
            self.open_on_fast_path(path);
        }
    }

    /// Returns the paths from `web` to a port of `db`: same-node and cross-node, IPv4 and IPv6.
    pub(super) fn paths(&self, port: u16) -> [Path<'_>; 4] {
        [(0, false), (0, true), (1, false), (1, true)].map(|(node, is_ipv6)| Path {
            client: &self.web[node],
            server: &self.db,
            is_ipv6,
            client_port: 0,
            port,
        })
    }

    /// Opens a TCP connection that has no conntrack entry on either node. Its verdict is fresh.
    pub(super) fn open_on_fast_path<'a>(&self, path: Path<'a>) -> Connection<'a> {
        let mut untracked = None;
        wait_for(&format!("the fast path to open {path}"), || {
            self.sockets.requests(path, 1);
            let connection = self.sockets.open(Transport::Tcp, path);
            let port = format!("port={} ", connection.path.client_port);
            let is_untracked = self.nodes.iter().all(|it| conntrack(it, &port).is_empty());
            untracked = is_untracked.then_some(connection);
            is_untracked
        });
        untracked.expect("a connection")
    }

    pub(super) fn idle_connection<'a>(
        &self,
        path: Path<'a>,
        segment: Segment,
        direction: Direction,
    ) -> IdleConnection<'a> {
        IdleConnection {
            connection: self.open_on_fast_path(path),
            segment,
            direction,
        }
    }

    #[track_caller]
    pub(super) fn assert_denied(&self, path: Path<'_>) {
        let arrives = self.sockets.syn_arrives(path, Duration::from_millis(100));
        assert!(!arrives, "a SYN arrived on {path}");
    }

    /// Returns the number of packets that the kernel has delivered to a pod. The fast path bypasses
    /// the counters of the host-side veth.
    pub(super) fn kernel_packets(&self, pod: &Pod) -> u64 {
        let host = &self.nodes[usize::from(pod.n) - 1].namespace;
        host.device_packets(&pod.interface)[0]
    }

    /// Returns the number of packets that the fast path has delivered to `db`.
    pub(super) fn fast_path_packets(&self) -> u64 {
        let interface = self.agents.borrow()[0].interface(&self.db.interface);
        interface.fast_path.forwarded.tx_packets
    }
}

/// Returns the node's conntrack entries that contain `pattern`.
pub(super) fn conntrack(node: &Node, pattern: &str) -> Vec<String> {
    let table = node.namespace.run("cat /proc/net/nf_conntrack");
    let entries = table.lines().filter(|it| it.contains(pattern));
    entries.map(str::to_owned).collect()
}

/// Returns policies that isolate `db` and `web` in both directions, and allow only connections from
/// `web` to `ports` of `db`.
pub(super) fn isolating_policies(ports: &str) -> String {
    let rules = [
        ("db", "ingress: [{from", "web"),
        ("web", "egress: [{to", "db"),
    ];
    let policies = rules.map(|(app, rule, peer)| {
        format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
             metadata: {{name: {app}, namespace: shop}}\n\
             spec: {{podSelector: {{matchLabels: {{app: {app}}}}}, policyTypes: [Ingress, Egress], \
             {rule}: [{{podSelector: {{matchLabels: {{app: {peer}}}}}}}], ports: [{ports}]}}]}}\n"
        )
    });
    policies.join("---\n")
}
