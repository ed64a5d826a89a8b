//! Tests of `LoadBalancer` Services: L2 announcement by one node, failover, direct server return
//! and BGP.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Instant;

use crate::bgp::routers::{Daemon, Router};
use crate::common::{
    Namespace, Node, Pod, Server, TestAgent, Testbed, Transport, VtepAnnotation,
    address_echo_server, observed_source, probe_addresses, responders, wait_for,
};

const ADDRESSES: [&str; 2] = ["192.0.2.100", "fd00:99::100"];
const POOL: &str = "[[load_balancer.pools]]\nname = \"public\"\n\
    addresses = [\"192.0.2.100-192.0.2.120\", \"fd00:99::100-fd00:99::120\"]\n";

struct LoadBalancerRig {
    bed: Testbed,
    nodes: Vec<Node>,
    /// The backends, one on each of the first two nodes.
    pods: [Pod; 2],
    agents: Vec<TestAgent>,
    client: Namespace,
    _servers: [Server; 2],
}

impl LoadBalancerRig {
    /// Starts `count` nodes with the Service `shop/web`, which requests the load-balancer IPs
    /// `addresses`. `extra` is added to the Service's spec. `balancer` is added to the
    /// `[load_balancer]` configuration table.
    fn new(count: u8, addresses: [&str; 2], extra: &str, balancer: &str) -> Self {
        Self::with_config(count, addresses, extra, ("", balancer))
    }

    /// Starts `count` nodes with the Service `shop/web`. `keys` holds extra lines for
    /// `[kubernetes]` and for `[load_balancer]`.
    fn with_config(count: u8, [v4, v6]: [&str; 2], extra: &str, keys: (&str, &str)) -> Self {
        let mut bed = Testbed::new();
        let nodes: Vec<_> = (1..=count).map(|n| bed.node(n, 1)).collect();
        let pods = [bed.pod(&nodes[0], "one", 2), bed.pod(&nodes[1], "two", 2)];
        let client = bed.node(50, 1).namespace;
        let objects = (1..=count).map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
        bed.manifest("nodes.yaml", &objects.collect::<Vec<_>>().join("---\n"));
        bed.manifest(
            "service.yaml",
            &format!(
                "apiVersion: v1\nkind: Service\n\
                 metadata: {{name: web, namespace: shop, annotations: {{viaduct/addresses: '{v4},{v6}'}}}}\n\
                 spec: {{type: LoadBalancer, clusterIPs: [10.96.0.10, 'fd00:96::10'], {extra}ports: [{{port: 80, nodePort: 30080}}]}}\n"
            ),
        );
        let servers = [
            address_echo_server(&pods[0].namespace),
            address_echo_server(&pods[1].namespace),
        ];
        set_endpoints(&bed, &[&pods[0], &pods[1]]);
        let agents = nodes.iter().map(|node| {
            let pods: Vec<_> = pods.iter().filter(|pod| pod.n == node.n).collect();
            let peer = if node.n == 1 { 2 } else { 1 };
            bed.load_balancer_agent(node, &pods, peer, keys)
        });
        let agents: Vec<_> = agents.collect();
        nodes.iter().for_each(Node::add_default_routes);
        for (agent, node) in agents.iter().zip(&nodes) {
            let others: Vec<_> = (1..=count).filter(|n| *n != node.n).collect();
            agent.await_routes(&others);
            // Routes come from the Node objects, but the election needs gossip to have converged.
            for other in agents.iter().filter(|it| it.name != agent.name) {
                wait_for("a live peer", || agent.peer_state(&other.name) == "answers");
            }
        }
        Self {
            bed,
            nodes,
            pods,
            agents,
            client,
            _servers: servers,
        }
    }

    /// Returns the underlay MAC of each node, in node order.
    fn macs(&self) -> Vec<String> {
        let mac = |node: &Node| {
            let link = node.namespace.run("ip -j link show eth0");
            let link: serde_json::Value = serde_json::from_str(&link).expect("JSON");
            link[0]["address"].as_str().expect("a MAC").to_owned()
        };
        self.nodes.iter().map(mac).collect()
    }

    /// Returns the indices of the nodes that reply to ARP or NDP for `address`.
    fn announcing_nodes(&self, address: &str) -> Vec<usize> {
        let probe = if address.contains(':') {
            format!("ndisc6 -m -r 1 -w 1000 {address} eth0")
        } else {
            format!("arping -b -c 2 -w 2 -I eth0 {address}")
        };
        let mut words = probe.split_whitespace();
        let mut command = self.client.command(words.next().expect("a program"));
        let output = command.args(words).output().expect("it runs");
        let replies = String::from_utf8_lossy(&output.stdout).to_lowercase();
        let macs = self.macs().into_iter().enumerate();
        macs.filter(|(_, mac)| replies.contains(mac))
            .map(|(index, _)| index)
            .collect()
    }

    /// Waits until exactly one node announces `address` and that node is among `candidates`.
    /// Returns the node's index.
    fn await_announcer(&self, address: &str, candidates: &[usize]) -> usize {
        let mut found = Vec::new();
        wait_for(
            &format!("one of {candidates:?} to announce {address}"),
            || {
                found = self.announcing_nodes(address);
                matches!(found[..], [one] if candidates.contains(&one))
            },
        );
        found[0]
    }

    /// Returns the index of the node that is elected for `address` while all nodes are live. An ARP
    /// reply can come from another node, which covers for a joining or stalled agent.
    fn await_elected(&self, address: &str) -> usize {
        let sees_all = |agent: &TestAgent| {
            let mut others = self.agents.iter().filter(|it| it.name != agent.name);
            others.all(|it| agent.peer_state(&it.name) == "answers")
        };
        let is_elected = |index: &usize| {
            let balancer = self.agents[*index].status().load_balancer;
            let announced = balancer.expect("a load balancer").announced;
            announced.iter().any(|it| it.to_string() == address)
        };
        let mut elected: Vec<usize> = Vec::new();
        wait_for(&format!("one node to be elected for {address}"), || {
            let was_converged = self.agents.iter().all(sees_all);
            elected = (0..self.agents.len()).filter(is_elected).collect();
            was_converged && elected.len() == 1 && self.agents.iter().all(sees_all)
        });
        self.await_announcer(address, &elected)
    }

    /// Waits until every node forwards `node_port` to both backends by DSR.
    fn await_dsr(&self, node_port: u16) {
        for node in &self.nodes {
            let address = format!("192.0.2.{}", node.n);
            for pod in &self.pods {
                let wanted = Some((pod.v4(), "192.0.2.50".to_owned()));
                wait_for(&format!("DSR from {address} to {}", pod.v4()), || {
                    probe_addresses(&self.client, &address, node_port) == wanted
                });
            }
        }
    }

    /// Returns the index of the node whose MAC is in the client's neighbour entry for `address`, or
    /// `None` if there is no such node.
    fn cached_announcer(&self, address: &str) -> Option<usize> {
        let neighbours = self
            .client
            .run(&format!("ip neigh show {address} dev eth0"));
        let macs = self.macs();
        macs.iter().position(|mac| neighbours.contains(mac))
    }

    fn await_reachable(&self, address: &str) {
        wait_for(&format!("the client to reach {address}"), || {
            probe_addresses(&self.client, address, 80).is_some()
        });
    }
}

/// Sets the Service's endpoints to `pods`.
fn set_endpoints(bed: &Testbed, pods: &[&Pod]) {
    let backends: Vec<_> = pods.iter().map(|it| it.backend()).collect();
    let text = bed.slices("web", "[{port: 8080}]", &backends);
    bed.manifest("slices.yaml", &text);
}

#[test]
fn one_node_announces_and_another_takes_over() {
    let mut cluster = LoadBalancerRig::new(3, ADDRESSES, "", POOL);
    let servers = |of: fn(&Pod) -> String| cluster.pods.iter().map(of).collect::<BTreeSet<_>>();
    for (address, all) in ADDRESSES
        .into_iter()
        .zip([servers(Pod::v4), servers(Pod::v6)])
    {
        cluster.await_announcer(address, &[0, 1, 2]);
        cluster.await_reachable(address);
        let probe = |_| probe_addresses(&cluster.client, address, 80).map(|(server, _)| server);
        let backends: BTreeSet<_> = (0..30).filter_map(probe).collect();
        assert_eq!(backends, all, "backends of both nodes");
    }
    let [v4, v6] = ADDRESSES;
    let first = cluster.await_elected(v4);
    // The host's own ports are not exposed on the load-balancer IP.
    let host = &cluster.nodes[first].namespace;
    let _server = address_echo_server(host);
    let own = format!("192.0.2.{}", first + 1);
    wait_for("the host's own server", || {
        probe_addresses(&cluster.client, &own, 8080).is_some()
    });
    assert_eq!(probe_addresses(&cluster.client, v4, 8080), None);
    // An agent that stalls for a second loses the address until it responds again.
    wait_for("the status to list the address", || {
        let balancer = cluster.agents[first].status().load_balancer;
        let announced = balancer.expect("a load balancer").announced;
        announced.iter().any(|it| it.to_string() == v4)
    });

    wait_for("the client to use the announcing node", || {
        probe_addresses(&cluster.client, v4, 80).is_some()
            && cluster.cached_announcer(v4) == Some(first)
    });
    cluster.agents[first].kill();
    let begun = Instant::now();
    // The client sends no query. A gratuitous ARP updates its cache.
    wait_for("another node to announce the address", || {
        cluster.cached_announcer(v4).is_some_and(|now| now != first)
    });
    println!("taken over after {:?}", begun.elapsed());
    let left: Vec<_> = (0..3).filter(|index| *index != first).collect();
    for address in [v4, v6] {
        cluster.await_announcer(address, &left);
        cluster.await_reachable(address);
    }
    cluster.agents[first].start();
    cluster.await_announcer(v4, &[first]);
    cluster.await_reachable(v4);
}

#[test]
fn a_returning_node_takes_no_ip_before_it_finds_its_peers() {
    let cluster = LoadBalancerRig::new(2, ADDRESSES, "", POOL);
    let first = cluster.await_elected(ADDRESSES[0]);
    let (node, agent) = (&cluster.nodes[1 - first], &cluster.agents[1 - first]);
    let set_link = |state| (node.switch).run(&format!("ip link set {} {state}", node.switch_port));
    // The wait after the agent's start must be over.
    std::thread::sleep(std::time::Duration::from_secs(6));
    set_link("down");
    wait_for("the loss of the peer", || {
        agent.peer_state(&cluster.agents[first].name) != "answers"
    });
    node.namespace.run(
        "nft add table inet deaf { chain in { type filter hook input priority 0 ; udp dport 7950 drop ; } ; }",
    );
    let begun = Instant::now();
    set_link("up");
    while begun.elapsed().as_secs() < 4 {
        let has_taken = cluster
            .announcing_nodes(ADDRESSES[0])
            .contains(&(1 - first));
        // A node that stays alone announces after 10 seconds.
        assert!(!has_taken || begun.elapsed().as_secs() >= 10);
    }
}

#[test]
fn a_stopped_agent_keeps_its_ip_until_its_host_is_gone() {
    let mut cluster = LoadBalancerRig::new(3, ADDRESSES, "", POOL);
    let address = ADDRESSES[0];
    let first = cluster.await_elected(address);
    let await_successor = |cluster: &LoadBalancerRig| {
        let others = (0..3)
            .filter(|it| *it != first)
            .map(|it| &cluster.agents[it]);
        wait_for("another node to be elected", || {
            let mut roles = others.clone().filter_map(|it| it.status().load_balancer);
            roles.any(|it| it.announced.iter().any(|ip| ip.to_string() == address))
        });
    };
    cluster.await_reachable(address);
    cluster.agents[first].stop();
    await_successor(&cluster);
    // Each query lasts longer than a host may leave probes unanswered.
    for _ in 0..2 {
        assert_eq!(cluster.announcing_nodes(address), [first]);
        assert_eq!(cluster.cached_announcer(address), Some(first));
    }
    cluster.await_reachable(address);
    cluster.nodes[first].namespace.run("ip link set eth0 down");
    let begun = Instant::now();
    while cluster.cached_announcer(address) == Some(first) {
        // After a minute the IP would move anyway.
        assert!(begun.elapsed().as_secs() < 40, "the IP did not move");
    }
}

#[test]
fn local_traffic_policy_announces_only_from_nodes_with_backends() {
    let cluster = LoadBalancerRig::new(3, ADDRESSES, "externalTrafficPolicy: Local, ", POOL);
    let [one, two] = &cluster.pods;
    for (backends, nodes) in [
        (&[one][..], &[0][..]),
        (&[two], &[1]),
        (&[one, two], &[0, 1]),
    ] {
        set_endpoints(&cluster.bed, backends);
        for address in ADDRESSES {
            cluster.await_announcer(address, nodes);
            cluster.await_reachable(address);
        }
        let source = observed_source(&cluster.client, ADDRESSES[0], 80);
        assert_eq!(source, "192.0.2.50", "its address is kept");
    }
    set_endpoints(&cluster.bed, &[]);
    wait_for("no node to announce the address", || {
        cluster.announcing_nodes(ADDRESSES[0]).is_empty()
    });
}

const DSR_CONFIG: (&str, &str) = ("forwarding = \"dsr\"\n", POOL);

/// With direct server return (DSR), a request to any node can reach a backend on any node. The
/// backend sees the client's address.
#[test]
fn dsr_preserves_client_address_across_nodes() {
    let cluster = LoadBalancerRig::with_config(3, ADDRESSES, "", DSR_CONFIG);
    let [v4, v6] = ADDRESSES;
    // The third node has no backend.
    for (address, port, client, of) in [
        (v4, 80, "192.0.2.50", Pod::v4 as fn(&Pod) -> String),
        (v6, 80, "fd00:99::50", Pod::v6),
        ("192.0.2.1", 30080, "192.0.2.50", Pod::v4),
        ("192.0.2.3", 30080, "192.0.2.50", Pod::v4),
    ] {
        let wanted: BTreeSet<_> = (cluster.pods.iter().map(of))
            .map(|server| (server, client.to_owned()))
            .collect();
        let mut seen = BTreeSet::new();
        wait_for(&format!("all backends to respond at {address}"), || {
            // Requests sent before a node was ready may have gone through SNAT.
            seen = (0..20)
                .filter_map(|_| probe_addresses(&cluster.client, address, port))
                .collect();
            seen == wanted
        });
    }
    // A node with a backend, and its pod, connect to another node's `NodePort`. No packet may loop
    // back to its sender.
    for inside in [&cluster.nodes[1].namespace, &cluster.pods[1].namespace] {
        for address in ["192.0.2.1", "192.0.2.3"] {
            let responses = (0..20).filter(|_| probe_addresses(inside, address, 30080).is_some());
            assert_eq!(responses.count(), 20, "{address} from {}", inside.name);
        }
    }
}

#[test]
fn dsr_works_with_reverse_path_filtering() {
    let mut cluster = LoadBalancerRig::with_config(2, ADDRESSES, "", DSR_CONFIG);
    for mode in [2, 1] {
        for (agent, node) in cluster.agents.iter_mut().zip(&cluster.nodes) {
            agent.stop();
            node.namespace
                .run(&format!("sysctl -qw net.ipv4.conf.all.rp_filter={mode}"));
            agent.start();
        }
        cluster.await_dsr(30080);
    }
}

/// Checks that connections which use direct server return (DSR) survive when another node takes
/// over the load-balancer IP.
#[test]
fn dsr_connections_survive_announcer_failover() {
    let mut cluster = LoadBalancerRig::with_config(3, ADDRESSES, "", DSR_CONFIG);
    let address = "192.0.2.101";
    let mut text = format!(
        "apiVersion: v1\nkind: Service\n\
         metadata: {{name: crowd, namespace: shop, annotations: {{viaduct/addresses: '{address}'}}}}\n\
         spec: {{type: LoadBalancer, clusterIPs: [10.96.0.20], \
         ports: [{{name: crowd, port: 80}}, {{name: echo, port: 81, nodePort: 30081}}]}}\n"
    );
    let ports = "[{name: crowd, port: 8081}, {name: echo, port: 8080}]";
    text += &(cluster.bed).slices("crowd", ports, &cluster.pods.each_ref().map(Pod::backend));
    cluster.bed.manifest("crowd.yaml", &text);
    for agent in &cluster.agents {
        wait_for("the Service on every node", || {
            let frontends = agent.services().services;
            frontends.iter().any(|it| it.address.contains(address))
        });
    }
    // A node uses SNAT until its DSR program has the Service, and a failover ends such connections.
    cluster.await_dsr(30081);
    let _servers = (cluster.pods.each_ref()).map(|pod| pod.namespace.serve(&pod.v4(), &[8081]));
    let first = cluster.await_elected(address);
    wait_for("connections", || {
        cluster.client.gets_reply(Transport::Tcp, address, 80)
    });
    let mut flows = cluster.client.connections(address, 80, 100);
    let initial = responders(&mut flows);
    assert!(!initial.contains(&None), "{initial:?}");
    for pod in &cluster.pods {
        assert!(initial.contains(&Some(pod.v4())), "{initial:?}");
    }
    cluster.agents[first].kill();
    wait_for("another node to announce the address", || {
        cluster
            .cached_announcer(address)
            .is_some_and(|now| now != first)
    });
    assert_eq!(responders(&mut flows), initial, "by another node");
    // The first node's eBPF programs keep running, but the client has stopped sending to it.
    cluster.agents[first].start();
    wait_for("the address to come back", || {
        cluster.cached_announcer(address) == Some(first)
    });
    assert_eq!(responders(&mut flows), initial, "by the first node again");
}

/// A router reports a small path MTU by ICMP. The node that receives the ICMP error has no backend,
/// so it must relay the error to the backend's node.
#[test]
fn dsr_relays_path_mtu_errors_to_backend() {
    let mut cluster = LoadBalancerRig::with_config(3, ADDRESSES, "", DSR_CONFIG);
    let pod = &cluster.pods[1];
    cluster.bed.manifest(
        "echo.yaml",
        &format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: echo, namespace: shop}}\n\
             spec: {{type: NodePort, clusterIPs: [10.96.0.20], ports: [{{port: 80, nodePort: 30081}}]}}\n---\n\
             apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
             metadata: {{name: echo, namespace: shop, labels: {{kubernetes.io/service-name: echo}}}}\n\
             addressType: IPv4\nports: [{{port: 8081}}]\n\
             endpoints: [{{addresses: [{}], nodeName: {}}}]\n",
            pod.v4(),
            cluster.bed.node_name(pod.n)
        ),
    );
    let _server = pod
        .namespace
        .spawn("socat TCP-LISTEN:8081,fork,reuseaddr EXEC:cat");
    let home = cluster.bed.client_behind_small_mtu(&cluster.client);
    for node in &cluster.nodes {
        node.namespace
            .run("ip route add 198.51.100.0/24 via 192.0.2.50");
    }
    let echoed = || {
        let mut command = home.command("sh");
        let text = "head -c 3000000 /dev/zero | socat -t 5 -T 20 - TCP:192.0.2.3:30081,connect-timeout=2 | wc -c";
        let output = command.args(["-c", text]).output().expect("sh runs");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    // Until DSR has the Service, the backend learns the path MTU to the SNAT address instead.
    let route = || pod.namespace.run("ip route get 198.51.100.2");
    wait_for("a full echo, and the path MTU to the client", || {
        echoed() == "3000000" && route().contains("mtu 1300")
    });
}

/// Checks that two nodes advertise `addresses` by BGP from the kernel routing table `table`, and
/// that an upstream router reaches them. `start_speaker` starts a node's BGP daemon.
fn check_bgp_announcement<S>(
    table: u32,
    addresses: &[&str],
    start_speaker: impl Fn(&Testbed, &Namespace, u8) -> S,
) {
    let balancer = format!(
        "layer2 = false\nroute_table = {table}\n[[load_balancer.pools]]\nname = \"routed\"\n\
         addresses = [\"203.0.113.0/24\", \"2001:db8:7::/64\"]\n"
    );
    let both = ["203.0.113.7", "2001:db8:7::7"];
    let cluster = LoadBalancerRig::new(2, both, "externalTrafficPolicy: Local, ", &balancer);
    let _speakers = [1u8, 2].map(|n| {
        let node = &cluster.nodes[usize::from(n) - 1].namespace;
        start_speaker(&cluster.bed, node, n)
    });
    let mut peers = String::new();
    for n in 1..=2 {
        let _ = write!(
            peers,
            "protocol bgp {{ local 192.0.2.50 as 65000; neighbor 192.0.2.{n} as 65001; ipv4 {{ import all; export none; }}; }}\n\
             protocol bgp {{ local fd00:99::50 as 65000; neighbor fd00:99::{n} as 65001; ipv6 {{ import all; export none; }}; }}\n"
        );
    }
    let router = format!(
        "router id 192.0.2.50;\nprotocol device {{}}\n\
         protocol kernel {{ merge paths; ipv4 {{ export all; }}; }}\nprotocol kernel {{ merge paths; ipv6 {{ export all; }}; }}\n{peers}"
    );
    let _router = Router::start(Daemon::Bird, &cluster.bed, &cluster.client, &router);
    let next_hops = |address: &str| {
        let family = if address.contains(':') { "-6" } else { "-4" };
        let route = cluster
            .client
            .run(&format!("ip {family} route show {address}"));
        let via = |n: &u8| {
            route.contains(&format!("192.0.2.{n} ")) || route.contains(&format!("fd00:99::{n} "))
        };
        (1..=2).filter(via).collect::<Vec<_>>()
    };
    for address in addresses {
        wait_for(&format!("routes to {address}"), || {
            next_hops(address) == [1, 2]
        });
        cluster.await_reachable(address);
    }
    // A node without backends withdraws its route.
    set_endpoints(&cluster.bed, &[&cluster.pods[1]]);
    for address in addresses {
        wait_for(&format!("the route to {address}"), || {
            next_hops(address) == [2]
        });
        cluster.await_reachable(address);
    }
}

#[test]
fn bird_announces_addresses_by_bgp() {
    check_bgp_announcement(1118, &["203.0.113.7", "2001:db8:7::7"], |bed, node, n| {
        let text = format!(
            "router id 192.0.2.{n};\nprotocol device {{}}\n\
             protocol kernel {{ learn; kernel table 1118; ipv4 {{ import all; export none; }}; }}\n\
             protocol kernel {{ learn; kernel table 1118; ipv6 {{ import all; export none; }}; }}\n\
             protocol bgp {{ local 192.0.2.{n} as 65001; neighbor 192.0.2.50 as 65000; ipv4 {{ import none; export all; }}; }}\n\
             protocol bgp {{ local fd00:99::{n} as 65001; neighbor fd00:99::50 as 65000; ipv6 {{ import none; export all; }}; }}\n"
        );
        Router::start(Daemon::Bird, bed, node, &text)
    });
}

/// Checks that FRR advertises a load-balancer IP by BGP. FRR imports only IPv4 routes, and only
/// from kernel routing tables numbered up to 252.
#[test]
fn frr_announces_addresses_by_bgp() {
    check_bgp_announcement(118, &["203.0.113.7"], |bed, node, n| {
        let text = format!(
            "ip import-table 118\nrouter bgp 65001\n bgp router-id 192.0.2.{n}\n no bgp ebgp-requires-policy\n \
             neighbor 192.0.2.50 remote-as 65000\n address-family ipv4 unicast\n  redistribute table 118\n exit-address-family\n"
        );
        Router::start(Daemon::Frr, bed, node, &text)
    });
}
