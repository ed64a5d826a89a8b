//! Tests host policies with real traffic, in both IP families.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use serde_json::json;
use socket2::{Domain, Socket, Type};
use viaduct_api::drops::DropVerdict;

use crate::bgp::rig::edit_node;
use crate::common::Transport::{Tcp, Udp};
use crate::common::{
    AgentSetup, Flow, Namespace, SMALL, Testbed, Topology, TopologyBuilder, local_api_config,
    socket_address, wait_for,
};

const NODE: [&str; 2] = ["192.0.2.1", "fd00:99::1"];
const OUTSIDE: [&str; 2] = ["192.0.2.50", "fd00:99::50"];
const PORTS: [u16; 4] = [22, 80, 81, 10250];
const RULES: &str = "ingress: [{fromEntities: [world], toPorts: [{ports: [{port: '80'}]}]}, \
    {fromEndpoints: [{matchLabels: {app: web}}], toPorts: [{ports: [{port: '81'}]}]}], \
    egress: [{toEntities: [world], toPorts: [{ports: [{port: '81'}]}]}]";
const TIMEOUT: Duration = Duration::from_millis(300);
const PATIENT: Duration = Duration::from_secs(30);
const KEYS: &str = "policies = true\ncilium_policies = true\nhost_policies = true";

fn start() -> Topology<2> {
    start_masquerading([(1, "web"), (2, "far")], KEYS)
}

fn start_masquerading(pods: [(u8, &str); 2], keys: &str) -> Topology<2> {
    let setup = AgentSetup {
        kernel_fallback: "masquerade = true",
        more: keys,
        ..AgentSetup::default()
    };
    TopologyBuilder::new().start(pods, &setup)
}

fn policy(annotations: &str, rules: &str) -> String {
    format!(
        "apiVersion: cilium.io/v2\nkind: CiliumClusterwideNetworkPolicy\n\
         metadata: {{name: nodes, annotations: {{{annotations}}}}}\n\
         spec: {{nodeSelector: {{}}, {rules}}}\n"
    )
}

/// Waits until `client` reaches exactly the `expected` ones of [`PORTS`] at each address.
fn await_ports(client: &Namespace, addresses: [&str; 2], expected: &[u16]) {
    for address in addresses {
        let connects = |port: &u16| {
            let flow = client.flow(Tcp, socket_address(address, *port), 0);
            flow.is_ok_and(|mut it| it.exchange([SMALL; 2], TIMEOUT).is_ok())
        };
        wait_for(&format!("ports {expected:?} of {address}"), || {
            let open: Vec<_> = PORTS.into_iter().filter(connects).collect();
            println!("{address} has the open ports {open:?}");
            open == expected
        });
    }
}

fn counts(cluster: &Topology<2>, verdict: DropVerdict) -> bool {
    let rows = cluster.agents[0].drops().drops;
    rows.iter()
        .any(|it| it.interface == "(host)" && it.verdict == verdict)
}

#[test]
fn policies_are_audited_enforced_explained_and_turned_off() {
    let mut cluster = start();
    let (node, outside) = (&cluster.nodes[0].namespace, &cluster.outside);
    let _servers = [node.serve("node", &PORTS), outside.serve("outside", &PORTS)];
    cluster
        .bed
        .manifest("policy.yaml", &policy("viaduct/audit: 'true'", RULES));
    wait_for("the audit", || {
        await_ports(outside, NODE, &PORTS);
        counts(&cluster, DropVerdict::Audit)
    });
    let file = cluster.bed.directory.path().join("proposed.yaml");
    fs::write(&file, policy("", RULES)).expect("written");
    let (_, preview) = cluster.agents[0].command(&format!("policy check {}", file.display()));
    assert!(
        preview.contains("world") && preview.contains("failsafe"),
        "{preview}"
    );
    let low_ports = "ingress: [{fromEntities: [cluster], \
        toPorts: [{ports: [{port: '1', endPort: 100, protocol: TCP}]}]}]";
    fs::write(&file, policy("", low_ports)).expect("written");
    let (_, preview) = cluster.agents[0].command(&format!("policy check {}", file.display()));
    // The failsafe list keeps SSH open.
    for ports in ["1-21", "23-100"] {
        let expected = format!(", tcp ports {ports}\n  newly denied from: world\n");
        assert!(preview.contains(&expected), "{preview}");
    }

    cluster.bed.manifest("policy.yaml", &policy("", RULES));
    await_ports(outside, NODE, &[22, 80]);
    await_ports(&cluster.pods[0].namespace, NODE, &[22, 81]);
    await_ports(&cluster.nodes[1].namespace, NODE, &[10250]);
    // Another node's pod does not pass for that node.
    await_ports(&cluster.pods[1].namespace, NODE, &[22]);
    // Neighbour discovery works although both directions are isolated.
    node.run("ip neigh flush dev eth0");
    outside.run("ip neigh flush dev eth0");
    check_link_local(node, outside);
    check_failsafe_list(node, &cluster.nodes[1].namespace, outside);
    await_ports(node, OUTSIDE, &[81]);
    await_ports(node, NODE, &PORTS);
    cluster.pods[0].namespace.await_ping(&cluster.pods[1].v4());
    cluster.pods[0].namespace.await_ping(OUTSIDE[0]);
    assert!(counts(&cluster, DropVerdict::Policy));
    for (command, expected) in [
        (
            "policy why 192.0.2.50 192.0.2.1 81",
            "Denied at ingress of node",
        ),
        ("policy why 192.0.2.50 192.0.2.1 22", "failsafe entry `ssh`"),
        ("status -o json", "the failsafe list overrides it"),
    ] {
        let (_, output) = cluster.agents[0].command(command);
        assert!(output.contains(expected), "{output}");
    }
    wait_for("a ready agent", || cluster.agents[0].status().ready);

    node.run("nft flush ruleset");
    await_ports(outside, NODE, &[22, 80]);
    cluster.agents[0].stop();
    await_ports(&cluster.outside, NODE, &[22, 80]);
    cluster.agents[0].edit_config("host_policies = true", "");
    cluster.agents[0].start();
    await_ports(&cluster.outside, NODE, &PORTS);
    let (_, status) = cluster.agents[0].command("status -o json");
    assert!(status.contains("policies.host"), "{status}");
}

/// Checks the directions and peers of the entries for etcd, BGP, BFD and DHCP.
fn check_failsafe_list(node: &Namespace, peer: &Namespace, outside: &Namespace) {
    let ports = [67, 68, 179, 2379, 3784];
    let _servers = [node.serve("node", &ports), outside.serve("outside", &ports)];
    for (client, addresses, transport, port, is_open) in [
        (peer, NODE, Tcp, 2379, true),
        (outside, NODE, Tcp, 2379, false),
        (node, OUTSIDE, Tcp, 2379, false),
        (outside, NODE, Tcp, 179, true),
        (node, OUTSIDE, Tcp, 179, true),
        (outside, NODE, Udp, 3784, true),
        (node, OUTSIDE, Udp, 3784, true),
        (node, OUTSIDE, Udp, 67, true),
        (outside, NODE, Udp, 68, true),
        (outside, NODE, Udp, 67, false),
    ] {
        for to in addresses.map(|it| socket_address(it, port)) {
            let timeout = if is_open { PATIENT } else { TIMEOUT };
            let flow = client.flow(transport, to, 0);
            let reply = flow.and_then(|mut it| it.exchange([SMALL; 2], timeout));
            assert_eq!(reply.is_ok(), is_open, "{transport:?} to {to}: {reply:?}");
        }
    }
}

/// Connects to SSH between link-local addresses that neither host has resolved.
fn check_link_local(node: &Namespace, outside: &Namespace) {
    node.run("ip address add fe80::99:1/64 dev eth0 nodad");
    outside.run("ip address add fe80::99:50/64 dev eth0 nodad");
    let link = outside.run("ip -o link show eth0");
    let (index, _) = link.split_once(':').expect("an ifindex");
    let to: SocketAddr = format!("[fe80::99:1%{index}]:22")
        .parse()
        .expect("an address");
    let mut flow = outside.flow(Tcp, to, 0).expect("a route");
    let reply = flow.exchange([SMALL; 2], PATIENT);
    assert!(reply.is_ok(), "SSH over link-local addresses: {reply:?}");
}

/// Opens a TCP connection to each address, and waits for its first reply.
fn connect(client: &Namespace, addresses: [&str; 2], port: u16) -> [Flow; 2] {
    addresses.map(|address| {
        let flow = client.flow(Tcp, socket_address(address, port), 0);
        let mut flow = flow.expect("a route");
        let reply = flow.exchange([SMALL; 2], PATIENT);
        assert!(reply.is_ok(), "port {port} of {address}: {reply:?}");
        flow
    })
}

fn assert_alive(what: &str, flows: &mut [Flow]) {
    for flow in flows {
        let (reply, peer) = (flow.exchange([SMALL; 2], PATIENT), flow.socket.peer_addr());
        let peer = peer.map(|it| it.as_socket());
        assert!(reply.is_ok(), "{what}, to {peer:?}: {reply:?}");
    }
}

#[test]
fn a_change_stops_only_the_connections_that_it_denies() {
    let cluster = start();
    let (node, outside) = (&cluster.nodes[0].namespace, &cluster.outside);
    let _server = node.serve("node", &PORTS);
    // Port 80 is untracked in IPv6, so only its ports show a packet's direction.
    for rule in [
        "add table ip6 other",
        "add chain ip6 other received { type filter hook prerouting priority -300 ; }",
        "add chain ip6 other sent { type filter hook output priority -300 ; }",
        "add rule ip6 other received tcp dport 80 notrack",
        "add rule ip6 other sent tcp sport 80 notrack",
    ] {
        node.run(&format!("nft -- {rule}"));
    }
    let [mut allowed, denied] = [80, 81].map(|port| connect(outside, NODE, port));
    let _outside_server = outside.serve("outside", &[81]);
    let mut outgoing = connect(node, OUTSIDE, 81);
    cluster.bed.manifest("policy.yaml", &policy("", RULES));
    await_ports(outside, NODE, &[22, 80]);
    assert_alive("an allowed client", &mut allowed);
    assert_alive("the node's own connection", &mut outgoing);
    for mut flow in denied {
        let reply = flow.exchange([SMALL; 2], TIMEOUT);
        assert!(reply.is_err(), "a denied client got {reply:?}");
    }
    // Conntrack picks this connection up from the server's data.
    let listener = node.enter(|| TcpListener::bind("0.0.0.0:8080").expect("a free port"));
    let rules = RULES.replace("'80'", "'8080'").replace("'81'", "'82'");
    cluster.bed.manifest("policy.yaml", &policy("", &rules));
    await_ports(outside, NODE, &[22]);
    let client = outside.enter(|| TcpStream::connect((NODE[0], 8080)));
    let mut client = client.expect("a connection to the allowed port");
    let (mut server, _) = listener.accept().expect("a client");
    node.run("conntrack -F");
    server.write_all(b"x").expect("sent");
    client.set_read_timeout(Some(PATIENT)).expect("a timeout");
    let received = client.read_exact(&mut [0]);
    assert!(received.is_ok(), "after conntrack's pickup: {received:?}");
    check_labels_and_vrrp(&cluster);
}

/// Checks that a policy follows the node's labels, and that allowing all covers every IP protocol.
fn check_labels_and_vrrp(cluster: &Topology<2>) {
    let (bed, node, outside) = (&cluster.bed, &cluster.nodes[0].namespace, &cluster.outside);
    let by_label = "nodeSelector: {matchLabels: {role: edge}}";
    let text = policy("", RULES).replace("nodeSelector: {}", by_label);
    bed.manifest("policy.yaml", &text);
    for (role, open) in [
        ("edge", &[22, 80][..]),
        ("other", &PORTS[..]),
        ("edge", &[22, 80][..]),
    ] {
        edit_node(bed, 1, |it| {
            it["metadata"]["labels"] = json!({ "role": role });
        });
        await_ports(outside, NODE, open);
    }

    let all = "ingress: [{fromEntities: [all]}], egress: [{toEntities: [all]}]";
    bed.manifest("policy.yaml", &policy("", all));
    await_ports(outside, NODE, &PORTS);
    let vrrp = || Socket::new(Domain::IPV4, Type::RAW, Some(112.into())).expect("a raw socket");
    let (sender, mut receiver) = (outside.enter(vrrp), node.enter(vrrp));
    receiver.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    wait_for("a VRRP packet", || {
        let to = socket_address(NODE[0], 0);
        sender.send_to(&[0; 12], &to.into()).expect("sent");
        receiver.read(&mut [0; 64]).is_ok_and(|length| length > 0)
    });
}

/// Returns a Service whose backend is port 81 of `backend`.
fn service(bed: &Testbed, n: u8, backend: ([String; 2], u8)) -> String {
    let name = format!("service{n}");
    let ports = |more: &str| {
        format!("[{{name: tcp, port: 81{more}}}, {{name: udp, protocol: UDP, port: 81{more}}}]")
    };
    format!(
        "---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop}}\n\
         spec: {{type: NodePort, clusterIPs: [10.96.0.{n}, 'fd00:96::{n}'], ports: {}}}\n{}",
        ports(&format!(", nodePort: 3000{n}")),
        bed.slices(&name, &ports(""), &[backend])
    )
}

#[test]
fn other_nodes_see_a_pods_own_ip_once_the_key_is_on() {
    let keys = "policies = true\ncilium_policies = true\nservices = true";
    let mut cluster = start_masquerading([(1, "near"), (2, "web")], keys);
    let node_ips = NODE.map(|it| socket_address(it, 0).ip());
    let _servers = [
        cluster.nodes[0]
            .namespace
            .serve_at("node", node_ips, &PORTS),
        cluster.pods[0].namespace.serve("near", &[81]),
    ];
    let services = service(&cluster.bed, 1, (NODE.map(str::to_owned), 1))
        + &service(&cluster.bed, 2, cluster.pods[0].backend());
    cluster.bed.manifest("services.yaml", &services);
    let mut masqueraded = connect(&cluster.pods[1].namespace, NODE, 80);
    let mut external = connect(&cluster.outside, NODE, 80);
    // The masqueraded connection keeps counting as its node's.
    let rules = RULES.replacen("[world]", "[world, remote-node]", 1);
    let ping = "ingress: [{fromEndpoints: [{matchLabels: {app: web}}], \
        icmps: [{fields: [{type: 8, family: IPv4}, {type: 128, family: IPv6}]}]}, ";
    let rules = rules.replacen("ingress: [", ping, 1);
    cluster.bed.manifest("policy.yaml", &policy("", &rules));
    for agent in &mut cluster.agents {
        agent.stop();
        agent.edit_config(
            "cilium_policies = true",
            "cilium_policies = true\nhost_policies = true",
        );
        agent.start();
    }
    let (pod, node) = (&cluster.pods[1], &cluster.nodes[0].namespace);
    let own = [pod.v4(), pod.v6()];
    await_ports(&pod.namespace, NODE, &[22, 81]);
    assert_alive("a masqueraded connection", &mut masqueraded);
    assert_alive("an external client", &mut external);

    // Like a cloud, the underlay drops packets with a pod's source IP.
    node.run("nft add table inet cloud");
    node.run("nft add chain inet cloud received { type filter hook prerouting priority 0 ; }");
    for (family, address) in ["ip", "ip6"].iter().zip(&own) {
        node.run(&format!(
            "nft add rule inet cloud received iifname eth0 {family} saddr {address} drop"
        ));
    }
    let check = |client: &Namespace, when: &str| {
        let service = ["10.96.0.1", "fd00:96::1"];
        for (transport, addresses) in [(Tcp, NODE), (Tcp, service), (Udp, NODE), (Udp, service)] {
            for (to, own) in addresses.iter().zip(&own) {
                wait_for(&format!("{when}: {transport:?} from {own} to {to}"), || {
                    let flow = client.flow(transport, socket_address(to, 81), 0);
                    let reply = flow.and_then(|mut it| it.exchange([SMALL; 2], TIMEOUT));
                    println!("{to}: {reply:?}");
                    reply.is_ok_and(|it| it.source.ip().to_string() == *own)
                });
            }
        }
        for address in NODE {
            client.await_ping(address);
        }
        connect(client, NODE, 30002);
    };
    check(&pod.namespace, "with agents");
    // A NodePort is forwarded, so the isolated node does not filter it.
    connect(&cluster.outside, NODE, 30002);
    let (_, why) = cluster.agents[0].command(&format!("policy why {} 192.0.2.1 10250", own[0]));
    assert!(why.contains("Denied at ingress of node"), "{why}");
    for agent in &mut cluster.agents {
        agent.stop();
    }
    check(&cluster.pods[1].namespace, "without agents");
    await_ports(&cluster.pods[1].namespace, NODE, &[22, 81]);
}

#[test]
fn policies_from_an_api_server_select_by_label_and_fail_closed() {
    let mut bed = Testbed::new();
    let (node, outside) = (bed.node(1, 1), bed.node(50, 1).namespace);
    let _server = node.namespace.serve("node", &PORTS);
    let policy = |name: &str, role: &str, port: &str, field: &str| {
        let rule = json!({ field: ["world"], "toPorts": [{ "ports": [{ "port": port }] }] });
        json!({
            "metadata": { "name": name, "uid": name },
            "spec": { "nodeSelector": { "matchLabels": { "role": role } }, "ingress": [rule] },
        })
    };
    let api = node.namespace.api_server(&json!({
        "nodes": [{ "metadata": { "name": bed.node_name(1), "labels": { "role": "edge" } } }],
        "ciliumegressgatewaypolicies": [{ "metadata": { "name": "partners" } }],
        "ciliumclusterwidenetworkpolicies": [
            policy("valid", "edge", "80", "fromEntities"),
            policy("invalid", "edge", "81", "fromEntitys"),
            policy("unused", "absent", "10250", "fromEntities"),
        ],
    }));
    let more = format!("{}{KEYS}\n", local_api_config(bed.directory.path()));
    let setup = AgentSetup {
        more: &more,
        ..AgentSetup::default()
    };
    let agent = bed.agent_with(&node, &[], &[], &setup);
    await_ports(&outside, NODE, &[22, 80]);
    wait_for("the reports of the unused policies", || {
        let problems = agent.problems_text();
        println!("{problems}");
        problems.contains("selects no node") && problems.contains("`egress_gateways` is off")
    });
    let event = api.await_event(|it| it["regarding"]["name"] == "invalid");
    assert!(event["note"].to_string().contains("fromEntitys"), "{event}");
}
