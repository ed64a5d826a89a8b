//! Builds the cluster of a combination, and changes its objects.

use std::fs;
use std::ops::Range;

use serde_json::{Value, json};

use super::axes::{
    Attachment, Combination, Egress, Host, HostPolicy, Interface, PodKind, Policy, Services, Tunnel,
};
use super::model::{
    CLOSED_PORT, Client, Family, GATEWAY, HIGH_PORT, HOST_PORT, MEMIF_PODS, Nic, OPEN_PORT,
    OUTSIDE, PODS, SERVICE_PORT, SPECIAL_PODS, Service, node_of, pod_index,
};
use super::{arrival, dns, kube_proxy};
use crate::bgp::routers::Router;
use crate::common::{
    AgentSetup, MEMIF_CONFIG, MemifApp, Namespace, Process, Server, TestAttachMode, Testbed,
    Topology, TopologyBuilder, wait_for,
};

/// The bandwidth limit in each direction, in bits per second.
pub(super) const RATE: u32 = 20_000_000;
/// The MAC of the external host's interfaces.
pub(super) const OUTSIDE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0x50];

/// The source ports of the probes: a range within Linux's default one, and a range below it.
pub(super) const SOURCE_PORTS: [Range<u16>; 2] = [33_000..50_000, 10_000..27_000];

/// Stops the kernel from choosing [`SOURCE_PORTS`] for other sockets. A DNS lookup in `TIME_WAIT`
/// would make a probe's bind(2) fail, and a response to a memif port would miss its socket.
fn reserve_source_ports(client: &Namespace) {
    let range = format!("{OPEN_PORT}-{HIGH_PORT}");
    let reserve = || fs::write("/proc/sys/net/ipv4/ip_local_reserved_ports", &range);
    client.enter(reserve).expect("a sysctl");
}

/// Returns the binary under test.
pub(super) fn program() -> String {
    std::env::var("VIADUCT_MATRIX_AGENT").unwrap_or_else(|_| env!("CARGO_BIN_EXE_viaduct").into())
}

impl Combination {
    pub(super) fn agent_setup(self) -> AgentSetup<'static> {
        AgentSetup {
            attach_mode: Some(match self.attachment() {
                Attachment::Tc => TestAttachMode::FastPath,
                Attachment::NoFastPath => TestAttachMode::Tc,
                Attachment::AfXdp => TestAttachMode::AfXdp,
            }),
            underlay: match (self.tunnel(), self.pod()) {
                (Tunnel::Native, PodKind::BigTcp) => "routing = 'auto'\nbig_tcp = true",
                (Tunnel::Native, _) => "routing = 'auto'",
                (_, PodKind::BigTcp) => "big_tcp = true",
                _ => "",
            },
            kernel_fallback: match self.host() {
                Host::NoMasquerade => "",
                _ => "masquerade = true",
            },
            more: match self.services() {
                Services::KubeProxy => "policies = true",
                Services::Dnat => "services = true\nsocket_lb = false",
                Services::SocketLb => "services = true",
                Services::FastNodePorts => "services = true\nfast_node_ports = true",
                Services::Dsr => "services = true\nforwarding = 'dsr'",
            },
            workers: "count = 1\nmax_pods = 4",
            ..AgentSetup::default()
        }
    }

    /// Lists the bandwidth limits, as a pod and whether the limit is on traffic to it.
    pub(super) fn limits(self) -> Vec<(&'static str, bool)> {
        let [first, second] = SPECIAL_PODS;
        match self.pod() {
            PodKind::Limited => vec![
                (first, true),
                (first, false),
                (second, true),
                (second, false),
            ],
            PodKind::OneWayLimit => vec![(first, true), (second, false)],
            _ => Vec::new(),
        }
    }

    fn runtime_config(self, pod: &str) -> Value {
        let mut config = json!({});
        for (_, to_pod) in self.limits().into_iter().filter(|it| it.0 == pod) {
            config["bandwidth"][if to_pod { "ingressRate" } else { "egressRate" }] = RATE.into();
        }
        if self.pod() == PodKind::HostPort && SPECIAL_PODS.contains(&pod) {
            config["portMappings"] = host_ports(str::to_lowercase);
        }
        config
    }
}

/// Lists the open and the closed port of both protocols. `entry` gets a name, the protocol and the
/// offset from the open port.
fn ports(entry: impl Fn(&str, &str, u16) -> Value) -> Value {
    let all = [
        ("a", "TCP", 0),
        ("b", "UDP", 0),
        ("c", "TCP", 1),
        ("d", "UDP", 1),
    ];
    all.map(|(name, protocol, offset)| entry(name, protocol, offset))
        .into()
}

/// Lists the hostPorts. CNI and Pod objects differ in the case of the protocol.
fn host_ports(case: fn(&str) -> String) -> Value {
    ports(|_, protocol, offset| {
        json!({
            "protocol": case(protocol), "hostPort": HOST_PORT + offset,
            "containerPort": OPEN_PORT + offset,
        })
    })
}

fn prepare_hosts(hosts: &mut TopologyBuilder, combination: Combination) {
    let outside_mac = OUTSIDE_MAC.map(|it| format!("{it:02x}")).join(":");
    (hosts.outside).run(&format!("ip link set eth0 address {outside_mac}"));
    reserve_source_ports(&hosts.outside);
    reserve_source_ports(&hosts.nodes[0].namespace);
    hosts.encrypted = combination.tunnel() == Tunnel::Encrypted;
    if let Some(addresses) = combination.cache_addresses() {
        hosts.nodes[0].namespace.add_node_local_dns(&addresses);
    }
    let switch = &hosts.nodes[0].switch;
    if combination.host() == Host::SecondNic {
        switch.run("ip link add br1 up type bridge");
        add_second_nic(switch, &hosts.outside, OUTSIDE);
        (hosts.outside).run(&format!("ip link set eth1 address {outside_mac}"));
    }
    for (node, ips) in hosts.nodes.iter().zip(&mut hosts.internal_ips) {
        if combination.tunnel() == Tunnel::Vxlan6 {
            ips.reverse();
        }
        let addresses = |nic| Family::BOTH.map(|it| it.node(node.n, nic).to_string());
        let commands = match combination.host() {
            Host::StrictRpFilter => vec!["sysctl -qw net.ipv4.conf.all.rp_filter=1".to_owned()],
            Host::LooseRpFilter => vec!["sysctl -qw net.ipv4.conf.all.rp_filter=2".to_owned()],
            Host::ForwardDrop => (["iptables", "ip6tables"].iter())
                .map(|it| format!("{it}-nft -P FORWARD DROP"))
                .collect(),
            Host::SecondNic => {
                add_second_nic(switch, &node.namespace, node.n);
                ips.extend([Nic::Alias, Nic::Second].into_iter().flat_map(addresses));
                let [v4, v6] = addresses(Nic::Alias);
                vec![
                    format!("ip address add {v4}/24 dev eth0"),
                    format!("ip address add {v6}/64 dev eth0 nodad preferred_lft 0"),
                    "sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1".to_owned(),
                ]
            }
            Host::Plain | Host::NoMasquerade => Vec::new(),
        };
        // On a slow machine, a held UDP flow can be idle for longer than conntrack's default.
        let timeout = "net.netfilter.nf_conntrack_udp_timeout";
        (node.namespace).run(&format!("sysctl -eqw {timeout}=600 {timeout}_stream=600"));
        for command in commands {
            node.namespace.run(&command);
        }
    }
}

fn add_second_nic(switch: &Namespace, host: &Namespace, n: u8) {
    let [v4, v6] = Family::BOTH.map(|it| it.node(n, Nic::Second));
    let peer = format!("peer name eth1 netns {}", host.name);
    switch.run(&format!("ip link add s{n} master br1 up type veth {peer}"));
    host.ip(&[
        &format!("address add {v4}/24 dev eth1"),
        &format!("address add {v6}/64 dev eth1 nodad"),
        "link set eth1 up",
    ]);
}

fn write_pods(bed: &Testbed, combination: Combination) {
    let objects = PODS.map(|(n, name)| {
        let mut declared = json!([]);
        if combination.pod() == PodKind::HostPort && SPECIAL_PODS.contains(&name) {
            declared = host_ports(str::to_owned);
        }
        let mut object = json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": { "name": format!("veth-{name}"), "namespace": "shop", "labels": { "app": name } },
            "spec": { "nodeName": bed.node_name(n), "containers": [{ "ports": declared }] },
            "status": { "podIPs": Family::BOTH.map(|it| json!({ "ip": it.pod(name) })) },
        });
        if combination.interface() == Interface::Memif && MEMIF_PODS.contains(&name) {
            // The ports of the servers, and `SOURCE_PORTS`.
            let ports = format!("tcp:{OPEN_PORT}-{HIGH_PORT},udp:{OPEN_PORT}-{HIGH_PORT}");
            object["metadata"]["annotations"] = json!({ "viaduct/memif-ports": ports });
        }
        format!("---\n{object}\n")
    });
    bed.manifest("pods.yaml", &objects.concat());
}

fn write_services(bed: &Testbed, is_replaced: bool) {
    let objects = Service::ALL.map(|it| service_objects(bed, it, is_replaced));
    bed.manifest("services.yaml", &objects.concat());
}

fn service_objects(bed: &Testbed, service: Service, is_replaced: bool) -> String {
    let name = format!("{service:?}").to_lowercase();
    let frontends = ports(|name, protocol, offset| {
        json!({
            "name": name, "protocol": protocol, "port": SERVICE_PORT + offset,
            "nodePort": service.node_port() + offset,
        })
    });
    let cluster_ips = Family::BOTH.map(|it| service.cluster_ip(it));
    let ingress = Family::BOTH.map(|it| json!({ "ip": service.load_balancer_ip(it) }));
    let object = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": name, "namespace": "shop" },
        "spec": { "type": "LoadBalancer", "clusterIPs": cluster_ips, "ports": frontends },
        "status": { "loadBalancer": { "ingress": ingress } },
    });
    let targets = ports(
        |name, protocol, offset| json!({ "name": name, "protocol": protocol, "port": OPEN_PORT + offset }),
    );
    let backends: Vec<_> = (service.backends(is_replaced).iter())
        .map(|it| {
            (
                Family::BOTH.map(|family| family.pod(it).to_string()),
                node_of(it),
            )
        })
        .collect();
    let slices = bed.slices(&name, &targets.to_string(), &backends);
    format!("---\n{object}\n{slices}")
}

/// A running cluster with a server in each pod and on the external host.
pub(super) struct Cluster {
    pub(super) combination: Combination,
    pub(super) pod_mtu: usize,
    /// Whether the pod `new` has replaced `old` as a backend.
    pub(super) is_replaced: bool,
    pub(super) has_policy: bool,
    pub(super) memif_apps: Vec<(MemifApp, Server)>,
    _servers: Vec<Server>,
    _name_servers: Vec<Process>,
    _router: Option<Router>,
    pub(super) topology: Topology<6>,
}

impl Cluster {
    pub(super) fn start(combination: Combination) -> Self {
        let mut hosts = TopologyBuilder::new().without_pod_objects();
        prepare_hosts(&mut hosts, combination);
        write_pods(&hosts.bed, combination);
        write_services(&hosts.bed, false);
        let program = program();
        let mut more = combination.agent_setup().more.to_owned();
        if combination.host_policy() == HostPolicy::Enforced {
            more += "\ncilium_policies = true\nhost_policies = true";
            hosts
                .bed
                .manifest("hosts.yaml", &super::policies::host_policy().to_string());
        } else if combination.policy() == Policy::Cilium {
            more += "\ncilium_policies = true";
        }
        if combination.egress() == Egress::Gateway {
            more += "\negress_gateways = true";
            let policy = super::policies::egress_policy(&hosts.bed.node_name(GATEWAY));
            hosts.bed.manifest("egress.yaml", &policy.to_string());
        }
        let router = arrival::prepare(&hosts, combination, &mut more);
        dns::prepare(&hosts.bed, combination, &mut more);
        if combination.interface() == Interface::Memif {
            more = more + "\n" + MEMIF_CONFIG;
        }
        let setup = AgentSetup {
            more: &more,
            program: Some(&program),
            ..combination.agent_setup()
        };
        let topology = hosts.start_with_cni(PODS, &setup, |it| combination.runtime_config(it));
        if let Some(router) = &router {
            arrival::await_routes(router, combination);
        }
        let ports = [OPEN_PORT, HIGH_PORT, CLOSED_PORT];
        let mut servers = vec![topology.outside.serve("outside", &ports)];
        for (pod, (_, name)) in topology.pods.iter().zip(PODS) {
            reserve_source_ports(&pod.namespace);
            servers.push(pod.namespace.serve(name, &ports));
            if combination.pod() == PodKind::WidePorts {
                let widen = || fs::write("/proc/sys/net/ipv4/ip_local_port_range", "1024 65535");
                pod.namespace.enter(widen).expect("a sysctl");
            }
        }
        let mut cluster = Self {
            combination,
            pod_mtu: topology.agents[0].status().pod_mtu.expect("an MTU").into(),
            is_replaced: false,
            has_policy: false,
            memif_apps: Vec::new(),
            _servers: servers,
            _name_servers: dns::start_servers(&topology, combination),
            _router: router,
            topology,
        };
        cluster.program_services();
        if !matches!(combination.policy(), Policy::None | Policy::Added) {
            cluster.add_policy();
        }
        cluster.await_agents();
        cluster.connect_memif();
        cluster
    }

    pub(super) fn namespace(&self, client: Client) -> &Namespace {
        match client {
            Client::Pod(name) => match self.memif_app(name) {
                Some(app) => &app.namespace,
                None => &self.topology.pods[pod_index(name)].namespace,
            },
            Client::Host => &self.topology.nodes[0].namespace,
            Client::External => &self.topology.outside,
        }
    }

    /// Waits until both agents are ready, and use the combination's path between the nodes.
    pub(super) fn await_agents(&self) {
        let tunnel = self.combination.tunnel();
        for agent in &self.topology.agents {
            wait_for("a ready agent", || {
                let status = agent.status();
                let has_sessions = status.bgp.iter().flatten().all(|it| it.established);
                status.ready
                    && has_sessions
                    && (tunnel != Tunnel::Native || status.native_routes > Some(0))
            });
            let over_ipv6 = !agent.namespace.interface(&[], "viaduct6.1").is_empty();
            assert_eq!(over_ipv6, tunnel == Tunnel::Vxlan6);
        }
    }

    pub(super) fn replace_backend(&mut self) {
        self.is_replaced = true;
        write_services(&self.topology.bed, true);
        self.program_services();
    }

    /// Installs kube-proxy's rules for the Services, or waits for Viaduct's.
    fn program_services(&self) {
        let Topology { bed, nodes, .. } = &self.topology;
        let newest = Family::V4.pod(Service::Remote.backends(self.is_replaced)[1]);
        for host in nodes.iter().map(|it| &it.namespace) {
            if self.combination.services() == Services::KubeProxy {
                let file = bed.directory.path().join("kube-proxy.nft");
                fs::write(&file, kube_proxy::ruleset(self.is_replaced)).expect("a file");
                host.run(&format!("nft -f {}", file.display()));
                continue;
            }
            wait_for("the backends", || {
                (host.run("nft list map inet viaduct backends")).contains(&newest.to_string())
            });
        }
    }
}
