//! Three nodes behind a router. Applies the model to them, and compares the traffic with it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;
use std::{fs, mem};

use serde_json::{Value, json};
use viaduct_balancer::{ElectionCandidate, elect};

use super::client::{NewConnections, OpenConnection, Outcome, probe};
use super::model::{
    Announcement, CLUSTER, DAEMON_SET, Endpoint, Kubelet, Model, SINGLE, VICTIM, Variant,
};
use crate::bgp::rig::{POOL, await_established, edit_node, peer, sessions};
use crate::bgp::routers::Router;
use crate::common::{
    self, AgentSetup, LONG_HEARTBEAT, Namespace, Server, TestAgent, Testbed, Topology,
    TopologyBuilder, decode, wait_for,
};

/// The number of long-lived connections to each IP. Each step replaces the newer half.
const OPEN_CONNECTIONS: usize = 8;
/// The backends' port in each Service.
const PORTS: [u16; 3] = [8080, 8081, 8082];
const LAYER2_POOL: &str = "services = true\n[load_balancer]\n[[load_balancer.pools]]\n\
    name = 'lan'\naddresses = ['192.0.2.100-192.0.2.250', 'fd00:99::100-fd00:99::250']\n";
// Failure detection is slow enough for a busy machine.
const BFD: &str =
    "bfd_profile = 'slow'\n[[bgp.bfd_profiles]]\nname = 'slow'\ndetect_multiplier = 15";
const SUSPICION: &str = "suspicion_ms = 4000\n";

/// A long-lived connection.
struct Tracked {
    connection: OpenConnection,
    ip: IpAddr,
    /// The Service's backends when it opened.
    backends: BTreeSet<usize>,
}

pub(super) struct Rig {
    pub(super) model: Model,
    /// The Service of each load-balancer IP.
    ips: BTreeMap<IpAddr, usize>,
    new: NewConnections,
    open: Vec<Tracked>,
    expects_loss: bool,
    /// The listeners, by Service and pod.
    servers: BTreeMap<(usize, usize), Server>,
    stopped_agent: Option<usize>,
    /// Each node's MAC and IPs.
    next_hops: [[String; 3]; 3],
    client: Namespace,
    _router: Option<Router>,
    cluster: Topology<6, 3>,
}

/// Returns the node that layer 2 elects among `nodes`.
fn elected(bed: &Testbed, ip: IpAddr, nodes: &BTreeSet<usize>) -> Option<usize> {
    let names = [1, 2, 3].map(|n| bed.node_name(n));
    let candidates = nodes.iter().map(|it| ElectionCandidate::new(&names[*it]));
    let candidates: Vec<_> = candidates.collect();
    let winner = elect(ip, &candidates)?;
    names.iter().position(|it| it == winner)
}

/// Writes the dual-stack Services, with IPs for which layer 2 elects the victim.
fn create_services(bed: &Testbed, variant: Variant) -> BTreeMap<IpAddr, usize> {
    let (prefixes, hosts) = if variant.is_bgp() {
        (["203.0.113.", "2001:db8:7::"], 1..127)
    } else {
        (["192.0.2.", "fd00:99::"], 100..250)
    };
    let mut ips = BTreeMap::new();
    for (service, policy) in [
        (CLUSTER, "Cluster"),
        (DAEMON_SET, "Local"),
        (SINGLE, "Local"),
    ] {
        let [v4, v6] = prefixes.map(|prefix| {
            let all = hosts
                .clone()
                .flat_map(|n| format!("{prefix}{n}").parse::<IpAddr>());
            let mut suitable =
                all.filter(|it| elected(bed, *it, &[0, 1, 2].into()) == Some(VICTIM));
            suitable.nth(service).expect("an IP")
        });
        ips.extend([(v4, service), (v6, service)]);
        let text = format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: s{service}, namespace: shop, \
             annotations: {{viaduct/addresses: '{v4},{v6}'}}}}\n\
             spec: {{type: LoadBalancer, clusterIPs: [10.96.0.2{service}, 'fd00:96::2{service}'], \
             externalTrafficPolicy: {policy}, ports: [{{port: 80}}]}}\n"
        );
        bed.manifest(&format!("s{service}.yaml"), &text);
    }
    ips
}

fn config(bed: &Testbed, variant: Variant) -> String {
    let mut keys = match variant.announcement {
        Announcement::Bgp { bfd } => {
            POOL.to_owned() + &peer("192.0.2.50", 65001, if bfd { BFD } else { "" })
        }
        Announcement::Layer2 { gossip: true } => {
            LAYER2_POOL.to_owned() + &bed.gossip(1, common::CLUSTER) + SUSPICION
        }
        Announcement::Layer2 { gossip: false } => LAYER2_POOL.to_owned(),
    };
    if let Some(value) = variant.on_cordon {
        let table = format!("[load_balancer]\non_cordon = '{value}'");
        keys = keys.replace("[load_balancer]", &table);
    }
    format!("forwarding = '{}'\n{keys}", variant.forwarding)
}

impl Rig {
    /// Starts the cluster and the traffic. The agents run `program` until they restart.
    pub(super) fn start(variant: Variant, program: Option<&str>) -> Self {
        let mut hosts = TopologyBuilder::<3>::new();
        let client = hosts.bed.client_behind_small_mtu(&hosts.outside);
        hosts.outside.run("ip address add fd00:51::1/64 dev home");
        client.ip(&[
            "address add fd00:51::2/64 dev eth0",
            "route add ::/0 via fd00:51::1",
        ]);
        // Hash the source port. Policy 1 uses the socket's hash, which a retransmission changes.
        hosts.outside.run(
            "sysctl -qw net.ipv6.conf.all.forwarding=1 \
             net.ipv4.fib_multipath_hash_policy=3 net.ipv4.fib_multipath_hash_fields=16 \
             net.ipv6.fib_multipath_hash_policy=3 net.ipv6.fib_multipath_hash_fields=16",
        );
        let neighbors = [1, 2, 3].map(|n| format!("192.0.2.{n} as 65001; bfd on"));
        let router = variant
            .is_bgp()
            .then(|| Router::bird(&hosts.bed, &hosts.outside, &neighbors));
        let next_hops = hosts.nodes.each_ref().map(|it| {
            let link: Value = decode(&it.namespace.run("ip -j link show eth0"));
            let mac = link[0]["address"].as_str().expect("a MAC").to_owned();
            [
                mac,
                format!("192.0.2.{}", it.n),
                format!("fd00:99::{}", it.n),
            ]
        });
        let ips = create_services(&hosts.bed, variant);
        let setup = AgentSetup {
            more: &config(&hosts.bed, variant),
            workers: LONG_HEARTBEAT,
            program,
            ..AgentSetup::default()
        };
        let pods = [(1, "a"), (2, "b"), (3, "c"), (1, "d"), (2, "e"), (3, "f")];
        let mut rig = Self {
            cluster: hosts.start(pods, &setup),
            model: Model::new(variant),
            new: NewConnections::start(client.clone(), ips.keys().copied().collect()),
            ips,
            open: Vec::new(),
            expects_loss: false,
            servers: BTreeMap::new(),
            stopped_agent: None,
            next_hops,
            client,
            _router: router,
        };
        rig.await_failure_detection();
        rig.step("the first pods are ready", |it| {
            it.model.set(&[SINGLE], 0, Endpoint::Ready);
            for pod in 0..3 {
                it.model.set(&[CLUSTER, DAEMON_SET], pod, Endpoint::Ready);
            }
        });
        rig
    }

    /// Makes a change, and waits until the router uses the nodes that the model expects.
    ///
    /// No SYN may be lost meanwhile, unless a node fails or the Service lacks live backends. An open
    /// connection may end only with its backend, or if its IP's nodes change without DSR.
    pub(super) fn step(&mut self, name: &str, change: impl FnOnce(&mut Self)) {
        let (before, started) = (self.model.clone(), Instant::now());
        print!("{name}: ");
        change(self);
        self.publish();
        self.await_backends();
        self.await_old_announcers();
        self.await_router();
        let open = self.check_open_connections(&before);
        let new = self.check_new_connections(&before);
        let endpoints = self.model.endpoints;
        self.servers
            .retain(|(service, pod), _| endpoints[*service][*pod] != Endpoint::Absent);
        self.renew_open_connections();
        println!(
            "{new} new and {open} open connections in {:.1?}",
            started.elapsed()
        );
    }

    /// Lets new connections fail during this step.
    pub(super) fn expect_loss(&mut self) {
        self.expects_loss = true;
    }

    /// Starts the model's servers, and writes its EndpointSlices and the victim's Node.
    fn publish(&mut self) {
        let (bed, mut slices) = (&self.cluster.bed, String::new());
        for (service, states) in self.model.endpoints.iter().enumerate() {
            let (port, pods) = (PORTS[service], &self.cluster.pods);
            let present = || (0..6).filter(|it| states[*it] != Endpoint::Absent);
            let backends: Vec<_> = present().map(|it| pods[it].backend()).collect();
            let mut text = bed.slices(
                &format!("s{service}"),
                &format!("[{{port: {port}}}]"),
                &backends,
            );
            for pod in present() {
                let serve = || pods[pod].namespace.serve(&pod.to_string(), &[port]);
                self.servers.entry((service, pod)).or_insert_with(serve);
                let ready = states[pod] == Endpoint::Ready;
                let conditions = json!({"ready": ready, "serving": true, "terminating": !ready});
                for list in pods[pod].backend().0.map(|it| json!([it]).to_string()) {
                    text = text.replace(&list, &format!("{list},\"conditions\":{conditions}"));
                }
            }
            slices += &text;
        }
        bed.manifest("slices.yaml", &slices);
        let (status, message) = match self.model.kubelet {
            Kubelet::Ready => ("True", ""),
            Kubelet::ShuttingDown => ("False", "node is shutting down"),
            Kubelet::Unreachable => ("Unknown", "Kubelet stopped posting node status."),
        };
        edit_node(bed, VICTIM + 1, |node| {
            node["spec"]["unschedulable"] = self.model.cordoned.into();
            node["status"]["conditions"] =
                json!([{"type": "Ready", "status": status, "message": message}]);
        });
    }

    fn await_backends(&self) {
        let is_current = |agent: &TestAgent| {
            let frontends = agent.services().services;
            self.ips
                .iter()
                .filter(|(ip, _)| ip.is_ipv4())
                .all(|(ip, service)| {
                    let address = SocketAddr::new(*ip, 80).to_string();
                    let backend =
                        |pod: usize| format!("{}:{}", self.cluster.pods[pod].v4(), PORTS[*service]);
                    let expected: BTreeSet<_> = self
                        .model
                        .backends(*service)
                        .into_iter()
                        .map(backend)
                        .collect();
                    let frontend = frontends.iter().find(|it| it.address == address);
                    frontend.is_some_and(|it| expected == it.backends.iter().cloned().collect())
                })
        };
        for node in (0..3).filter(|it| Some(*it) != self.stopped_agent) {
            wait_for("the agents' backends", || {
                is_current(&self.cluster.agents[node])
            });
        }
    }

    /// Waits until each node has given up the IPs that another should announce. Until then, a late
    /// announcement can move an IP back.
    fn await_old_announcers(&self) {
        if self.model.variant.is_bgp() || !self.model.is_up {
            return;
        }
        for node in (0..3).filter(|it| Some(*it) != self.stopped_agent) {
            let has_moved = |ip: &IpAddr| {
                let mut expected = self.expected_nodes(&self.model, *ip).into_iter();
                expected.any(|it| it != node && Some(it) != self.stopped_agent)
            };
            wait_for("the old announcers to yield", || {
                let balancer = self.cluster.agents[node].status().load_balancer;
                !balancer.is_some_and(|it| it.announced.iter().any(has_moved))
            });
        }
    }

    /// Returns the nodes that a route or a neighbour entry names.
    fn nodes_in(&self, line: &str) -> BTreeSet<usize> {
        let is_named = |hop: &String| line.split_whitespace().any(|it| it == hop);
        (0..3)
            .filter(|it| self.next_hops[*it].iter().any(is_named))
            .collect()
    }

    fn expected_nodes(&self, model: &Model, ip: IpAddr) -> BTreeSet<usize> {
        let nodes = model.announcers(self.ips[&ip]);
        if model.variant.is_bgp() {
            return nodes;
        }
        elected(&self.cluster.bed, ip, &nodes).into_iter().collect()
    }

    fn await_router(&self) {
        let is_bgp = self.model.variant.is_bgp();
        let query = if is_bgp {
            "ip -oneline route show table all"
        } else {
            "ip neighbour show"
        };
        let mut table = self.cluster.outside.run(query);
        for ip in self.ips.keys() {
            let expected = self.expected_nodes(&self.model, *ip);
            // ARP and NDP cannot withdraw an IP.
            if !is_bgp && expected.is_empty() {
                continue;
            }
            wait_for(&format!("{ip} via {expected:?}, after\n{table}"), || {
                let entry = table.lines().find(|it| it.starts_with(&format!("{ip} ")));
                let is_done = self.nodes_in(entry.unwrap_or_default()) == expected;
                if !is_done {
                    table = self.cluster.outside.run(query);
                }
                is_done
            });
        }
    }

    /// Returns whether the step may end a connection that opened with these `backends`.
    fn may_break(&self, before: &Model, ip: IpAddr, backends: &BTreeSet<usize>) -> bool {
        self.expected_nodes(before, ip) != self.expected_nodes(&self.model, ip)
            && !self.model.survives_move(self.ips[&ip], backends)
    }

    /// Closes the connections that may have ended, and checks the others. Returns their number.
    fn check_open_connections(&mut self, before: &Model) -> usize {
        let mut open = mem::take(&mut self.open);
        open.retain(|it| {
            it.connection.forget_replies();
            self.model.is_alive(self.ips[&it.ip], it.connection.pod)
                && !self.may_break(before, it.ip, &it.backends)
        });
        let broken = open.iter().find(|it| !it.connection.gets_reply());
        let broken = broken.map(|it| (self.ips[&it.ip], it.ip, it.connection.pod));
        assert_eq!(
            broken, None,
            "the Service, IP and pod of a broken connection"
        );
        self.open = open;
        self.open.len()
    }

    /// Checks the connections that had to succeed since the last step. Returns their number.
    fn check_new_connections(&mut self, before: &Model) -> usize {
        let expects_loss = mem::take(&mut self.expects_loss);
        let was_served = |service| !expects_loss && before.is_served(service);
        for (ip, service) in &self.ips {
            if self.model.is_served(*service) && !was_served(*service) {
                wait_for(&format!("{ip} to recover"), || {
                    (0..20).all(|_| probe(&self.client, *ip) == Outcome::Served)
                });
            }
        }
        let mut attempts = self.new.take();
        attempts.retain(|(ip, _)| was_served(self.ips[ip]) && self.model.is_served(self.ips[ip]));
        let (count, mut failures) = (attempts.len(), Vec::new());
        for (ip, attempt) in attempts {
            let service = self.ips[&ip];
            match attempt.join().expect("an outcome") {
                Outcome::Served => {}
                Outcome::Broken if self.may_break(before, ip, &before.backends(service)) => {}
                outcome => failures.push((service, ip, outcome)),
            }
        }
        assert_eq!(failures, [], "of {count} new connections");
        count
    }

    fn renew_open_connections(&mut self) {
        for (ip, service) in self.ips.iter().filter(|it| self.model.is_served(*it.1)) {
            let mut count = 0;
            self.open.retain(|it| {
                count += usize::from(it.ip == *ip);
                it.ip != *ip || count <= OPEN_CONNECTIONS / 2
            });
            for _ in count.min(OPEN_CONNECTIONS / 2)..OPEN_CONNECTIONS {
                let connection = OpenConnection::open(&self.client, *ip);
                self.open.push(Tracked {
                    connection: connection
                        .unwrap_or_else(|e| panic!("{ip} of Service {service}: {e}")),
                    ip: *ip,
                    backends: self.model.backends(*service),
                });
            }
        }
    }

    pub(super) fn await_refusal(&self, service: usize) {
        for (ip, _) in self.ips.iter().filter(|it| *it.1 == service) {
            wait_for(&format!("{ip} to refuse"), || {
                probe(&self.client, *ip) == Outcome::Failed(ErrorKind::ConnectionRefused)
            });
        }
    }

    /// Waits until all BGP and BFD sessions are up, or gossip has converged.
    pub(super) fn await_failure_detection(&self) {
        for agent in &self.cluster.agents {
            match self.model.variant.announcement {
                Announcement::Bgp { bfd } => {
                    await_established(agent);
                    wait_for("BFD", || {
                        !bfd || sessions(agent)[0].bfd.as_ref().is_some_and(|it| it.up)
                    });
                }
                Announcement::Layer2 { gossip } => wait_for("gossip", || {
                    let mut others = self
                        .cluster
                        .agents
                        .iter()
                        .filter(|it| it.name != agent.name);
                    !gossip || others.all(|it| agent.peer_state(&it.name) == "answers")
                }),
            }
        }
    }

    pub(super) fn stop_agent(&mut self, node: usize) {
        self.cluster.agents[node].stop();
        self.stopped_agent = Some(node);
    }

    pub(super) fn start_agent(&mut self, node: usize) {
        self.cluster.agents[node].program = None;
        self.cluster.agents[node].start();
        self.stopped_agent = None;
        self.await_failure_detection();
    }

    /// Sets the victim's switch port `up` or `down`.
    pub(super) fn set_link(&self, state: &str) {
        let node = &self.cluster.nodes[VICTIM];
        node.switch
            .run(&format!("ip link set {} {state}", node.switch_port));
    }

    pub(super) fn cut_power(&mut self) {
        self.set_link("down");
        self.cluster.agents[VICTIM].kill();
        self.stopped_agent = Some(VICTIM);
    }

    pub(super) fn reconnect(&mut self) {
        self.set_link("up");
        self.model.is_up = true;
        self.model.kubelet = Kubelet::Ready;
    }

    /// Starts the victim without its nftables rules, eBPF programs and maps, and stored BGP routes.
    pub(super) fn boot(&mut self) {
        let agent = &self.cluster.agents[VICTIM];
        agent.namespace.run("nft flush ruleset");
        fs::remove_dir_all(self.cluster.bed.pins().join(&agent.name)).expect("the pins");
        let _ = fs::remove_file(agent.directory.join(format!("{}.bgp", agent.name)));
        self.reconnect();
        self.start_agent(VICTIM);
    }
}
