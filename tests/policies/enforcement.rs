//! Tests Kubernetes network policy enforcement between pods on one node and on two, with and
//! without a running agent.

use std::thread::sleep;
use std::time::Duration;

use viaduct_api::drops::DropVerdict;
use viaduct_api::interfaces::InterfaceState;

use crate::common::{
    PYTHON, Pod, Process, Stream, TestAttachMode, Testbed, Topology, TopologyBuilder,
    address_echo_server, probe_addresses, reaches, wait_for,
};

const APPS: [&str; 4] = ["web", "db", "web", "other"];
const PREFIXES: [&str; 2] = ["10.244", "fd00:10:244"];

impl Topology<4> {
    /// Starts two nodes that enforce policies, with pods labelled as in [`APPS`]. The first node
    /// and every pod except `web` listen on port 8080, which has the port name `http`.
    pub(crate) fn policies() -> Self {
        let hosts = TopologyBuilder::new().without_ipv6_internal_ips();
        let pods = [(1, "web"), (1, "db"), (2, "far=web"), (2, "other")];
        let cluster = hosts.start_with_keys(pods, "policies = true\n");
        let [web, db, far, other] = cluster.pods.each_ref().map(|it| &it.namespace);
        let servers = [db, far, other, &cluster.nodes[0].namespace].map(address_echo_server);
        for pod in &cluster.pods[1..] {
            wait_for("the pods' network", || reaches(web, pod));
        }
        cluster.with_servers(servers)
    }

    /// Replaces the network policy with one that selects the pods whose `app` label equals `app`.
    /// Waits until the nodes apply the new policy.
    pub(crate) fn apply_policy(&self, app: &str, spec: &str) {
        self.bed
            .manifest("policy.yaml", &policy_manifest(app, spec));
        for (pod, is) in self.pods.iter().zip(APPS) {
            let state = if is == app {
                InterfaceState::Kernel
            } else {
                InterfaceState::Up
            };
            self.await_state(pod, state);
        }
    }

    fn remove_policy(&self) {
        self.bed.manifest("policy.yaml", "");
        self.pods
            .iter()
            .for_each(|pod| self.await_state(pod, InterfaceState::Up));
    }

    /// Waits until the agent reports this state for the pod.
    fn await_state(&self, pod: &Pod, state: InterfaceState) {
        let agent = &self.agents[usize::from(pod.n) - 1];
        wait_for(&format!("{} to be {state}", pod.interface), || {
            let interfaces = agent.interfaces().interfaces;
            let interface = interfaces
                .iter()
                .find(|it| it.interface.as_ref() == Some(&pod.interface));
            interface.is_some_and(|it| it.state == state)
        });
    }
}

fn policy_manifest(app: &str, spec: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: one, namespace: shop}}\n\
         spec: {{podSelector: {{matchLabels: {{app: {app}}}}}, {spec}}}\n"
    )
}

/// Sets each pod's `app` label to the corresponding entry of `apps`.
fn set_app_labels(bed: &Testbed, pods: &[Pod], apps: [&str; 4]) {
    let objects = pods.iter().zip(apps);
    let text: String = objects.map(|(pod, app)| bed.pod_object(pod, app)).collect();
    bed.manifest("pods.yaml", &text);
}

#[test]
fn isolated_pod_is_reachable_only_from_its_host() {
    let cluster = Topology::policies();
    let [web, db, far, _] = &cluster.pods;
    let [a, b] = &cluster.nodes;
    assert!(reaches(&far.namespace, db) && reaches(&db.namespace, far));
    cluster.apply_policy("db", "policyTypes: [Ingress, Egress]");
    for from in [&web.namespace, &far.namespace, &b.namespace] {
        assert!(!reaches(from, db), "{} reaches it", from.name);
    }
    assert!(!reaches(&db.namespace, far), "it reaches others");
    // Both nodes can explain the denial.
    for agent in &cluster.agents {
        let why_command = format!("policy why {} shop/{} 8080", far.v4(), db.interface);
        let (_, output) = agent.command(&why_command);
        assert!(output.starts_with("denied: shop/veth-far"), "{output}");
        assert!(output.contains("shop/one does not allow it"), "{output}");
    }
    let drops = cluster.agents[0].drops().drops;
    let denied = drops
        .iter()
        .find(|it| it.verdict == DropVerdict::Policy && it.reason == "ingress");
    let denied = denied.unwrap_or_else(|| panic!("{drops:?}"));
    assert_eq!(denied.pod.as_deref(), Some("shop/veth-db"));
    let meaning = &denied.description;
    assert!(meaning.contains("(shop/one)"), "{meaning}");
    for host in ["192.0.2.1", "fd00:99::1"] {
        assert!(
            probe_addresses(&web.namespace, host, 8080).is_some(),
            "{host}"
        );
        assert!(
            probe_addresses(&db.namespace, host, 8080).is_none(),
            "{host}"
        );
    }
    assert!(reaches(&a.namespace, db), "its own host does not reach it");
    assert!(reaches(&web.namespace, far), "other pods are not isolated");
    let (_, ports) = cluster.agents[0].command("interfaces");
    assert!(ports.contains("a network policy selects"), "{ports}");
    cluster.remove_policy();
    assert!(
        reaches(&web.namespace, db) && reaches(&far.namespace, db) && reaches(&db.namespace, far)
    );
}

#[test]
fn ingress_rules_match_labels_and_ports() {
    let cluster = Topology::policies();
    let [web, db, far, other] = &cluster.pods;
    let from = |port: &str| {
        format!(
            "ingress: [{{from: [{{podSelector: {{matchLabels: {{app: web}}}}}}], ports: [{{port: {port}}}]}}]"
        )
    };
    // `policy check` predicts a policy's effect without applying it.
    let file = cluster.bed.directory.path().join("trial.yaml");
    std::fs::write(&file, policy_manifest("db", &from("8080"))).expect("written");
    let check = format!("policy check {}", file.display());
    let (done, output) = cluster.agents[1].command(&check);
    let differs = "shop/veth-db, tcp port 8080\n  newly denied from: shop/veth-other\n";
    assert!(done && output.contains(differs), "{output}");
    assert!(reaches(&other.namespace, db), "nothing has changed");
    for port in ["8080", "http", "8000, endPort: 8080"] {
        cluster.apply_policy("db", &from(port));
        wait_for(port, || reaches(&web.namespace, db));
        assert!(reaches(&far.namespace, db), "port {port}");
        assert!(!reaches(&other.namespace, db), "port {port}");
    }
    assert!(reaches(&db.namespace, other), "it reaches others");
    set_app_labels(&cluster.bed, &cluster.pods, ["else", "db", "web", "web"]);
    wait_for("the new label", || reaches(&other.namespace, db));
    assert!(!reaches(&web.namespace, db) && reaches(&far.namespace, db));
    cluster
        .bed
        .manifest("policy.yaml", &policy_manifest("db", &from("8081")));
    wait_for("the port to be denied", || !reaches(&far.namespace, db));
}

#[test]
fn egress_rules_match_ip_blocks_minus_exceptions() {
    let cluster = Topology::policies();
    let [web, db, far, other] = &cluster.pods;
    let [v4, v6] = PREFIXES;
    let to = format!(
        "policyTypes: [Egress], egress: [{{to: [{{ipBlock: {{cidr: {v4}.0.0/16, except: [{v4}.2.3/32, {v4}.2.2/31]}}}}, \
         {{ipBlock: {{cidr: '{v6}::/48', except: ['{v6}:2::/64']}}}}]}}]"
    );
    cluster.apply_policy("web", &to);
    assert!(reaches(&web.namespace, db));
    assert!(!reaches(&web.namespace, far) && !reaches(&web.namespace, other));
    assert!(
        reaches(&far.namespace, db) && !reaches(&far.namespace, other),
        "on the second node"
    );
    assert!(reaches(&db.namespace, far), "ingress is not isolated");
    assert!(
        probe_addresses(&web.namespace, "192.0.2.1", 8080).is_none(),
        "the host is in no block"
    );
}

/// When a node connects to remote pods, the source is the node's address in the overlay network. An
/// `ipBlock` that contains the node's underlay address must still match that traffic.
#[test]
fn ip_block_matches_a_node_by_its_underlay_address() {
    let cluster = Topology::policies();
    let [web, db, _, _] = &cluster.pods;
    let b = &cluster.nodes[1].namespace;
    let from = |block: &str| format!("ingress: [{{from: [{{ipBlock: {{cidr: {block}}}}}]}}]");
    cluster.apply_policy("db", &from("192.0.2.1/32"));
    assert!(
        probe_addresses(b, &db.v4(), 8080).is_none(),
        "the ipBlock is the other node's address"
    );
    cluster.apply_policy("db", &from("192.0.2.2/32"));
    wait_for("the node", || probe_addresses(b, &db.v4(), 8080).is_some());
    assert!(probe_addresses(&web.namespace, &db.v4(), 8080).is_none());
    let why_command = format!("policy why 10.244.2.0 shop/{} 8080", db.interface);
    for agent in &cluster.agents {
        // Each agent polls the manifests on its own schedule.
        wait_for("the agent to report the connection as allowed", || {
            agent.command(&why_command).1.starts_with("allowed: ")
        });
    }
}

#[test]
fn audit_mode_counts_but_denies_nothing() {
    let cluster = Topology::policies();
    let [web, db, far, other] = &cluster.pods;
    let open = far.tcp_stream(db, &db.v4(), 9001);
    let denied = other.tcp_stream(db, &db.v4(), 9002);
    let allow = "policyTypes: [Ingress, Egress], ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]";
    let audited = |value: &str| {
        let annotation = format!("namespace: shop, annotations: {{viaduct/audit: \"{value}\"}}");
        let text = policy_manifest("db", allow).replace("namespace: shop", &annotation);
        cluster.bed.manifest("policy.yaml", &text);
    };
    let counted = |reason: &str| {
        let drops = cluster.agents[0].drops().drops;
        assert!(
            drops.iter().all(|it| it.verdict != DropVerdict::Policy),
            "{drops:?}"
        );
        let row = drops
            .iter()
            .find(|it| it.verdict == DropVerdict::Audit && it.reason == reason)?;
        assert!(
            row.description.contains("(shop/one)"),
            "{}",
            row.description
        );
        Some(row.packets)
    };
    audited("true");
    cluster.await_state(db, InterfaceState::Kernel);
    open.await_progress();
    denied.await_progress();
    assert!(reaches(&web.namespace, db) && reaches(&far.namespace, db));
    assert_eq!((counted("ingress"), counted("egress")), (None, None));
    // One connection for each family.
    assert!(reaches(&other.namespace, db));
    assert!(counted("ingress") >= Some(2));
    assert!(reaches(&db.namespace, other));
    assert!(probe_addresses(&db.namespace, "192.0.2.1", 8080).is_some());
    assert!(counted("egress") >= Some(3));
    let why_command = format!("policy why {} shop/{} 8080", other.v4(), db.interface);
    let (_, output) = cluster.agents[0].command(&why_command);
    assert!(
        output.starts_with("allowed: ") && output.contains("policies in audit mode"),
        "{output}"
    );
    // Only the value `true` enables audit mode.
    audited("yes");
    wait_for("the policy to be enforced", || {
        !reaches(&other.namespace, db)
    });
    let is_stalled = || {
        let before = denied.arrived();
        sleep(Duration::from_millis(500));
        before == denied.arrived()
    };
    wait_for("denied connections to stall", is_stalled);
    open.await_progress();
    assert!(reaches(&web.namespace, db));
}

#[test]
fn denied_connections_stop_and_stay_blocked_without_an_agent() {
    let mut cluster = Topology::policies();
    let [web, db, far, _] = &cluster.pods;
    cluster.apply_policy("db", "ingress: [{}]");
    let streams = [
        web.tcp_stream(db, &db.v4(), 9001),
        far.tcp_stream(db, &db.v6(), 9002),
        far.udp_stream(db, &db.v4(), 9003, 500),
    ];
    cluster.bed.manifest(
        "policy.yaml",
        &policy_manifest("db", "ingress: [{ports: [{port: 8080}]}]"),
    );
    let arrived = || streams.each_ref().map(Stream::arrived);
    let is_stalled = || {
        let before = arrived();
        // Longer than a stall of a receiver that still has data to read.
        sleep(Duration::from_secs(4));
        before == arrived()
    };
    wait_for("the streams to end", is_stalled);
    let before = arrived();
    let [one, _] = &mut cluster.agents;
    one.kill();
    assert!(
        reaches(&web.namespace, db) && reaches(&far.namespace, db),
        "allowed traffic still passes"
    );
    sleep(Duration::from_secs(2));
    assert_eq!(arrived(), before, "without an agent");
    one.start();
    one.await_routes(&[2]);
    assert!(reaches(&far.namespace, db));
    assert_eq!(arrived(), before, "with its successor");
}

/// The ports of these connections do not show which end is the client.
#[test]
fn allowed_connections_take_the_fast_path() {
    TestAttachMode::need_fast_path();
    let cluster = Topology::policies();
    let [web, db, far, _] = &cluster.pods;
    cluster.apply_policy(
        "db",
        "policyTypes: [Ingress, Egress], ingress: [{from: [{podSelector: {matchLabels: {app: web}}}]}]",
    );
    let [node, _] = &cluster.nodes;
    let streams = [
        web.tcp_stream(db, &db.v4(), 61001),
        far.tcp_stream(db, &db.v6(), 61002),
    ];
    // Packets that the fast path delivers to a pod bypass the counters of its host interface.
    let by_kernel = || node.namespace.device_bytes(&db.interface)[0];
    let by_fast_path = || {
        let forwarded = cluster.agents[0]
            .interface(&db.interface)
            .fast_path
            .forwarded;
        [forwarded.rx_bytes, forwarded.tx_bytes]
    };
    let ([rx, tx], kernel) = (by_fast_path(), by_kernel());
    for _ in 0..5 {
        sleep(Duration::from_secs(1));
        for stream in &streams {
            stream.await_progress();
        }
    }
    let ([rx_now, tx_now], kernel) = (by_fast_path(), by_kernel() - kernel);
    let fast_path = [rx_now - rx, tx_now - tx];
    assert!(
        fast_path[1] > 10 * kernel,
        "{fast_path:?}, by the kernel: {kernel}"
    );
    // The pod's replies are small.
    assert!(fast_path[0] > 0, "{fast_path:?}");
}

/// Opens a TCP connection on which the server is the first to send data. The server sends when it
/// reads a line on its stdin. Returns the server and client processes.
fn server_first_connection(server: &Pod, client: &Pod, port: u16) -> [Process; 2] {
    let python = |at: &Pod, code: &str| {
        let mut command = at.namespace.command(PYTHON);
        let code = format!("import socket, sys; {code}");
        command.args(["-c", &code, &server.v4(), &port.to_string()]);
        let mut process = Process::start_with_input(command);
        assert_eq!(process.line(), "ready");
        process
    };
    let to = "(sys.argv[1], int(sys.argv[2]))";
    let server = python(
        server,
        &format!(
            "s = socket.create_server({to}); print('ready', flush=True); c = s.accept()[0]; sys.stdin.readline(); \
             c.sendall(b'hello\\n'); sys.stdin.readline()"
        ),
    );
    let client = python(
        client,
        &format!(
            "c = socket.create_connection({to}); print('ready', flush=True); print(c.recv(9).decode(), flush=True)"
        ),
    );
    [server, client]
}

/// When a pod gets its first policy, existing connections continue if the policy allows them,
/// whichever side opened them. All other existing connections stop.
#[test]
fn first_policy_stops_only_the_connections_it_denies() {
    let cluster = Topology::policies();
    let [web, db, far, other] = &cluster.pods;
    let mut greetings = [
        server_first_connection(db, far, 9010),
        server_first_connection(far, db, 9011),
    ];
    let allowed = [
        web.tcp_stream(db, &db.v4(), 9001),
        far.tcp_stream(db, &db.v6(), 9002),
        db.tcp_stream(web, &web.v6(), 9003),
        db.tcp_stream(far, &far.v4(), 9004),
        // A server port in the ephemeral range looks like a client's port. Odd ports are free,
        // because connect(2) prefers even ones.
        far.tcp_stream(db, &db.v4(), 50051),
    ];
    let denied = [
        other.tcp_stream(db, &db.v4(), 9005),
        db.tcp_stream(other, &other.v6(), 9006),
        web.tcp_stream(db, &db.v4(), 9200),
        other.tcp_stream(db, &db.v4(), 50053),
    ];
    let with = "[{podSelector: {matchLabels: {app: web}}}], ports: [{port: 9000, endPort: 9100}";
    cluster.apply_policy(
        "db",
        &format!("policyTypes: [Ingress, Egress], ingress: [{{from: {with}, {{port: 50051}}]}}], egress: [{{to: {with}]}}]"),
    );
    let arrived = || denied.each_ref().map(Stream::arrived);
    wait_for("denied connections to stall", || {
        let before = arrived();
        sleep(Duration::from_millis(500));
        before == arrived()
    });
    for stream in &allowed {
        stream.await_progress();
    }
    for [server, client] in &mut greetings {
        server.write("now\n");
        assert_eq!(client.line(), "hello");
    }
}
