//! The clusters, policies and probes that the egress tests share.

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::bgp::rig::edit_node;
use crate::common::Transport::Tcp;
use crate::common::{
    AgentSetup, CLUSTER, Flow, LONG_HEARTBEAT, Namespace, SHORT_TIMERS, SMALL, TestAgent, Testbed,
    Topology, TopologyBuilder, socket_address,
};

/// The name of the policy that [`policy`] returns.
pub(super) const NAME: &str = "partners";
pub(super) const OUTSIDE: [&str; 2] = ["192.0.2.50", "fd00:99::50"];
pub(super) const PORT: u16 = 8080;
/// The first addresses of the pool.
pub(super) const FLOATING: [&str; 2] = ["192.0.2.200", "fd00:99::200"];
/// The second and last ones.
pub(super) const SPARE: [&str; 2] = ["192.0.2.201", "fd00:99::201"];
/// The addresses of the nodes 1 to 3.
pub(super) const NODES: [[&str; 2]; 3] = [
    ["192.0.2.1", "fd00:99::1"],
    ["192.0.2.2", "fd00:99::2"],
    ["192.0.2.3", "fd00:99::3"],
];
/// How long a message that must arrive may take on a busy machine.
pub(super) const PATIENT: Duration = Duration::from_secs(30);
const BRIEF: Duration = Duration::from_millis(500);

pub(super) const KEYS: &str = "egress_gateways = true\n";
pub(super) const POOL: &str = "services = true\n[[load_balancer.pools]]\nname = 'lan'\n\
    addresses = ['192.0.2.200-192.0.2.201', 'fd00:99::200-fd00:99::201']\n";

/// Returns the setup of agents that masquerade. `more` continues `[kubernetes]`.
pub(super) fn setup(more: &str) -> AgentSetup<'_> {
    AgentSetup {
        workers: LONG_HEARTBEAT,
        kernel_fallback: "masquerade = true",
        environment: SHORT_TIMERS,
        more,
        ..AgentSetup::default()
    }
}

/// Starts agents with gossip and the pool, and the external server. Node 2 has the gateway label.
pub(super) fn start<const PODS: usize, const N: usize>(
    hosts: TopologyBuilder<N>,
    pods: [(u8, &str); PODS],
) -> Topology<PODS, N> {
    let more = format!("{KEYS}{POOL}{}", hosts.bed.gossip(1, CLUSTER));
    let server = hosts.outside.serve("outside", &[PORT]);
    let cluster = hosts.start(pods, &setup(&more));
    label(&cluster.bed, 2, "gateway");
    cluster.with_servers(server)
}

/// Sets the label `role` of node N.
pub(super) fn label(bed: &Testbed, n: usize, role: &str) {
    edit_node(bed, n, |it| {
        it["metadata"]["labels"] = json!({ "role": role });
    });
}

/// Returns a gateway on the nodes with this `role`. It uses their default route's interface.
pub(super) fn on_nodes(role: &str) -> Value {
    json!({ "nodeSelector": { "matchLabels": { "role": role } } })
}

/// Returns a gateway with this `egressIP` on the nodes with the role `gateway`.
pub(super) fn with_ip(address: &str) -> Value {
    let mut gateway = on_nodes("gateway");
    gateway["egressIP"] = address.into();
    gateway
}

/// Returns a policy for all external traffic of the pods with the label `app: app`.
pub(super) fn policy(gateways: &[Value]) -> Value {
    let mut policy = json!({
        "apiVersion": "cilium.io/v2", "kind": "CiliumEgressGatewayPolicy",
        "metadata": { "name": NAME },
        "spec": {
            "selectors": [{ "podSelector": { "matchLabels": { "app": "app" } } }],
            "destinationCIDRs": ["0.0.0.0/0", "::/0"],
            "egressGateway": gateways[0],
        },
    });
    if gateways.len() > 1 {
        policy["spec"]["egressGateways"] = json!(gateways);
    }
    policy
}

pub(super) fn write_policy(bed: &Testbed, gateways: &[Value]) {
    bed.manifest("egress.yaml", &policy(gateways).to_string());
}

/// Polls `check` for up to a minute. Panics with its last error.
#[track_caller]
pub(super) fn eventually(what: &str, mut check: impl FnMut() -> Result<(), String>) {
    let deadline = Instant::now() + 2 * PATIENT;
    while let Err(error) = check() {
        assert!(Instant::now() < deadline, "timed out: {what}: {error}");
        sleep(Duration::from_millis(100));
    }
    println!("ok: {what}");
}

/// Returns `detail` as the error, unless `holds`.
pub(super) fn ensure(holds: bool, detail: String) -> Result<(), String> {
    holds.then_some(()).ok_or(detail)
}

/// Returns the source address that the server sees on this flow, or the error.
pub(super) fn seen(flow: &mut Flow, timeout: Duration) -> String {
    let reply = flow.exchange([SMALL; 2], timeout);
    reply.map_or_else(|it| it.to_string(), |it| it.source.ip().to_string())
}

/// Opens a TCP connection. Returns the source address that the server sees, if it replies soon.
pub(super) fn source(from: &Namespace, to: &str, port: u16) -> Option<String> {
    let mut flow = from.flow(Tcp, socket_address(to, port), 0).ok()?;
    let reply = flow.exchange([SMALL; 2], BRIEF).ok()?;
    Some(reply.source.ip().to_string())
}

#[track_caller]
pub(super) fn await_source(what: &str, from: &Namespace, to: &str, expected: &str) {
    let what = format!("{what}: {} to {to} as {expected}", from.name);
    eventually(&what, || {
        let found = source(from, to, PORT);
        let detail = format!("the server saw {found:?}");
        ensure(found.as_deref() == Some(expected), detail)
    });
}

/// Waits until new connections to [`OUTSIDE`] have the `expected` source in each family.
#[track_caller]
pub(super) fn await_sources(what: &str, from: &Namespace, expected: [&str; 2]) {
    for (to, expected) in OUTSIDE.into_iter().zip(expected) {
        await_source(what, from, to, expected);
    }
}

/// Opens a connection to [`OUTSIDE`] in each family.
pub(super) fn open(from: &Namespace) -> [Flow; 2] {
    OUTSIDE.map(|to| {
        let flow = from.flow(Tcp, socket_address(to, PORT), 0);
        let mut flow = flow.expect("a route");
        let reply = flow.exchange([SMALL; 2], PATIENT);
        assert!(reply.is_ok(), "{} to {to}: {reply:?}", from.name);
        flow
    })
}

#[track_caller]
pub(super) fn assert_open(what: &str, flows: &mut [Flow; 2], expected: [&str; 2]) {
    let found = flows.each_mut().map(|it| seen(it, PATIENT));
    assert_eq!(found, expected, "open connections {what}");
}

/// Waits until the agent lists gateways on exactly these nodes, in the policy's order.
#[track_caller]
pub(super) fn await_gateways(bed: &Testbed, agent: &TestAgent, nodes: &[u8]) {
    let expected: Vec<_> = nodes.iter().map(|n| Some(bed.node_name(*n))).collect();
    eventually(&format!("{} to list {nodes:?}", agent.name), || {
        let all = agent.status().egress.expect("egress IPs are on").gateways;
        let agrees = all.iter().map(|it| &it.node).eq(&expected);
        ensure(agrees, format!("{all:?}"))
    });
}

#[track_caller]
pub(super) fn await_problem(agent: &TestAgent, parts: &[&str]) {
    eventually(&format!("a problem with {parts:?}"), || {
        let text = agent.problems_text();
        ensure(parts.iter().all(|it| text.contains(it)), text)
    });
}

/// Waits until the pod's connections fail in both families, and `drops` counts them.
#[track_caller]
pub(super) fn await_no_gateway(agent: &TestAgent, pod: &Namespace) {
    let count = || -> u64 {
        let rows = agent.drops().drops.into_iter();
        let rows = rows.filter(|it| it.reason == "no-egress-gateway");
        rows.map(|it| it.packets).sum()
    };
    for to in OUTSIDE {
        let before = count();
        eventually(&format!("drops from {} to {to}", pod.name), || {
            let found = source(pod, to, PORT);
            let detail = format!("the server saw {found:?}; {:?}", agent.drops());
            ensure(found.is_none() && count() > before, detail)
        });
    }
}

/// Waits until a node is prepared to SNAT to the egress IPs, so it knows that it is selected.
#[track_caller]
pub(super) fn await_standby(host: &Namespace) {
    eventually(&format!("{} to be selected", host.name), || {
        let table = host.agent_table();
        ensure(FLOATING.iter().all(|it| table.contains(it)), table)
    });
}
