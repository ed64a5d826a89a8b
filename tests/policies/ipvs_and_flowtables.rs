//! Tests policies beside kube-proxy's IPVS mode and beside an nftables flowtable, which both
//! forward packets past the `forward` hook. `./dev test netfilter` runs them in QEMU.

use std::fmt::Write;
use std::net::SocketAddr;
use std::thread::sleep;
use std::time::Duration;

use crate::common::Transport::{Tcp, Udp};
use crate::common::{
    AgentSetup, Flow, Namespace, SMALL, Topology, TopologyBuilder, responders, run_ok,
    socket_address, wait_for,
};

const PORTS: [u16; 2] = [8080, 8081];
const NODE: [&str; 2] = ["192.0.2.1", "fd00:99::1"];
/// The first node's overlay addresses, from which its UDP server replies to pods.
const OVERLAY: [&str; 2] = ["10.244.1.0", "fd00:10:244:1::"];
const OUTSIDE: [&str; 2] = ["192.0.2.50", "fd00:99::50"];
const NODE_BLOCKS: &str = "{ipBlock: {cidr: 192.0.2.0/24}}, {ipBlock: {cidr: 'fd00:99::/64'}}, \
    {ipBlock: {cidr: 10.244.1.0/32}}, {ipBlock: {cidr: 'fd00:10:244:1::/128'}}";

/// kube-proxy's rules for IPVS mode, without their ipsets. They masquerade NodePorts, the ClusterIP
/// clients that are not pods, and hairpin connections.
const KUBE_PROXY: &str = "table inet kube {
    chain services {
        fib daddr type local th dport 30000-32767 meta mark set mark | 0x4000
        ip daddr 10.96.0.0/16 ip saddr != 10.244.0.0/16 meta mark set mark | 0x4000
        ip6 daddr fd00:96::/64 ip6 saddr != fd00:10:244::/48 meta mark set mark | 0x4000
    }
    chain prerouting { type nat hook prerouting priority -100; jump services; }
    chain output { type nat hook output priority -100; jump services; }
    chain postrouting {
        type nat hook postrouting priority 100
        ip saddr 10.244.1.2 ip daddr 10.244.1.2 masquerade
        ip6 saddr fd00:10:244:1::2 ip6 daddr fd00:10:244:1::2 masquerade
        mark & 0x4000 != 0 meta mark set mark ^ 0x4000 masquerade fully-random
    }
}";

const FLOWTABLE: &str = "table inet host {
    flowtable fast { hook ingress priority 0; devices = { eth0, viaduct.1, veth-web, veth-db }; }
    chain forward { type filter hook forward priority 0; meta l4proto { tcp, udp } flow add @fast; }
}";

/// A Service address on the first node, and its only backend.
struct Frontend {
    address: SocketAddr,
    backend: SocketAddr,
}

/// Open flows, each with a description and its backend's port.
#[derive(Default)]
struct Flows {
    flows: Vec<Flow>,
    labels: Vec<(String, u16)>,
}

impl Flows {
    /// Adds a TCP and a UDP flow to `to`, whose backend listens on `port`.
    fn open(&mut self, client: &Namespace, to: SocketAddr, port: u16) {
        for transport in [Tcp, Udp] {
            self.flows
                .push(client.flow(transport, to, 0).expect("a route"));
            let label = format!("{transport:?} from {} to {to}", client.name);
            self.labels.push((label, port));
        }
    }

    /// Asserts that exactly the flows to the `allowed` backend ports get replies.
    #[track_caller]
    fn assert_only(&mut self, allowed: &[u16]) {
        let replies = responders(&mut self.flows);
        let wrong: Vec<_> = (self.labels.iter().zip(replies))
            .filter(|((_, port), reply)| allowed.contains(port) != reply.is_some())
            .map(|((label, _), reply)| format!("{label}: {reply:?}"))
            .collect();
        assert!(wrong.is_empty(), "{wrong:#?}");
    }
}

/// Two nodes that enforce policies, and leave Services to the first node's kernel.
struct Site {
    shop: Topology<3>,
    frontends: Vec<Frontend>,
}

impl Site {
    /// Gives each pod, the first node and the external host a server, a ClusterIP and a NodePort.
    fn new() -> Self {
        let pods = [(1, "web"), (1, "db"), (2, "far")];
        let setup = AgentSetup {
            more: "policies = true",
            kernel_fallback: "masquerade = true",
            ..AgentSetup::default()
        };
        let shop = TopologyBuilder::new().start(pods, &setup);
        let hosts = [&shop.nodes[0].namespace, &shop.outside];
        let namespaces = shop.pods.iter().map(|it| &it.namespace).chain(hosts);
        let servers: Vec<_> = namespaces.map(|it| it.serve("up", &PORTS)).collect();
        let hosts = [OVERLAY, OUTSIDE].map(|it| it.map(str::to_owned));
        let backends = shop.pods.iter().map(|it| it.backend().0).chain(hosts);
        let mut frontends = Vec::new();
        for (n, ips) in (1..).zip(backends) {
            let cluster_ips = [format!("10.96.0.{n}"), format!("fd00:96::{n}")];
            for (family, ip) in ips.iter().enumerate() {
                shop.pods[0].namespace.await_ping(ip);
                for port in PORTS {
                    let addresses = [
                        socket_address(&cluster_ips[family], port % 100),
                        socket_address(NODE[family], 30_000 + 100 * n + port % 100),
                    ];
                    let backend = socket_address(ip, port);
                    frontends.extend(addresses.map(|address| Frontend { address, backend }));
                }
            }
        }
        let shop = shop.with_servers(servers);
        Self { shop, frontends }
    }

    const fn host(&self) -> &Namespace {
        &self.shop.nodes[0].namespace
    }

    /// Runs `command` on the first node, with `input` as its standard input.
    fn feed(&self, command: &str, input: &str) {
        let script = format!("printf '%s\\n' \"$0\" | {command}");
        run_ok(
            self.host()
                .command("sh")
                .args(["-c", &script, input.trim()]),
        );
    }

    /// Implements the Services as kube-proxy's IPVS mode does.
    fn proxy_with_ipvs(&self) {
        let mut link = "link add kube-ipvs0 type dummy\n".to_owned();
        let mut services = String::new();
        for Frontend { address, backend } in &self.frontends {
            if address.port() == 80 {
                let _ = writeln!(link, "address add {} dev kube-ipvs0", address.ip());
            }
            for protocol in ["-t", "-u"] {
                let _ = writeln!(services, "-A {protocol} {address} -s rr");
                let _ = writeln!(services, "-a {protocol} {address} -r {backend} -m");
            }
        }
        self.feed("ip -batch -", &link);
        self.feed("ipvsadm --restore", &services);
        self.feed("nft -f -", KUBE_PROXY);
        self.host()
            .run("sysctl -qw net.ipv4.vs.conntrack=1 net.ipv4.vs.expire_nodest_conn=1");
    }

    /// Implements the Services with DNAT rules.
    fn proxy_with_dnat(&self) {
        let mut rules = format!("{KUBE_PROXY}\n");
        for Frontend { address, backend } in &self.frontends {
            let family = if address.is_ipv4() { "ip" } else { "ip6" };
            let (ip, port) = (address.ip(), address.port());
            let _ = writeln!(
                rules,
                "add rule inet kube services {family} daddr {ip} meta l4proto {{ tcp, udp }} \
                 th dport {port} dnat {family} to {backend}"
            );
        }
        self.feed("nft -f -", &rules);
    }

    /// Replaces the policy with one that selects `apps`, and waits until it is enforced.
    fn set_policy(&self, apps: &str, spec: &str) {
        let chains = |node: usize| {
            let table = self.shop.nodes[node]
                .namespace
                .run("nft list table inet viaduct");
            let lines = table.lines().filter(|it| it.contains("jump policy_"));
            lines.collect::<String>()
        };
        let nodes = 0..=usize::from(apps.contains("far"));
        let before: Vec<_> = nodes.map(chains).collect();
        let policy = format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\n\
             metadata: {{name: one, namespace: shop}}\nspec: {{{spec}, podSelector: \
             {{matchExpressions: [{{key: app, operator: In, values: [{apps}]}}]}}}}\n"
        );
        self.shop.bed.manifest("policy.yaml", &policy);
        for (node, before) in before.iter().enumerate() {
            wait_for("the policy", || chains(node) != *before);
        }
        wait_for("the isolated pods", || {
            let isolated = self.shop.agents.each_ref().map(|it| it.status().isolated);
            isolated == [1, apps.contains("far").into()]
        });
        // The eBPF programs follow the table.
        sleep(Duration::from_secs(1));
    }

    fn frontends_of(&self, ips: [String; 2]) -> impl Iterator<Item = &Frontend> {
        (self.frontends.iter()).filter(move |it| ips.contains(&it.backend.ip().to_string()))
    }

    /// Opens flows from `web` to a backend: directly, by ClusterIP and by NodePort.
    fn open_from_web(&self, flows: &mut Flows, ips: [String; 2]) {
        let web = &self.shop.pods[0].namespace;
        for it in self.frontends_of(ips) {
            flows.open(web, it.address, it.backend.port());
            if it.address.port() < 30_000 {
                flows.open(web, it.backend, it.backend.port());
            }
        }
    }

    /// Opens flows to the pods with these indices, from `web` and from the external host.
    fn ingress_flows(&self, pods: &[usize]) -> Flows {
        let mut flows = Flows::default();
        for &pod in pods {
            let ips = self.shop.pods[pod].backend().0;
            self.open_from_web(&mut flows, ips.clone());
            for it in self
                .frontends_of(ips)
                .filter(|it| it.address.port() > 30_000)
            {
                flows.open(&self.shop.outside, it.address, it.backend.port());
            }
        }
        flows
    }

    /// Opens flows from `web` to the other pods, to its node and to the external host.
    fn egress_flows(&self) -> Flows {
        let mut flows = Flows::default();
        let pods = self.shop.pods[1..].iter().map(|it| it.backend().0);
        for ips in pods.chain([OVERLAY, OUTSIDE].map(|it| it.map(str::to_owned))) {
            self.open_from_web(&mut flows, ips);
        }
        flows
    }

    /// Asserts that `client` reaches both ports of a pod through its Services.
    #[track_caller]
    fn assert_unrestricted(&self, client: &Namespace, pod: usize) {
        let mut flows = Flows::default();
        for it in self.frontends_of(self.shop.pods[pod].backend().0) {
            flows.open(client, it.address, it.backend.port());
        }
        flows.assert_only(&PORTS);
    }

    /// Asserts that no flow gets a reply, and that no request reaches one of the `servers`.
    #[track_caller]
    fn assert_blocked(mut flows: Flows, servers: &[&Namespace]) {
        let received = || {
            let count = |it: &&Namespace| {
                it.run("awk /^Udp(6InDatagrams|:)/{print$2} /proc/net/snmp /proc/net/snmp6")
            };
            servers.iter().map(count).collect::<Vec<_>>()
        };
        let before = received();
        flows.assert_only(&[]);
        assert_eq!(received(), before);
    }

    fn check_ingress(&self) {
        let mut open = self.ingress_flows(&[1, 2]);
        open.assert_only(&PORTS);
        let peers = format!("[{{podSelector: {{matchLabels: {{app: web}}}}}}, {NODE_BLOCKS}]");
        self.set_policy("db, far", &allow_8080("ingress", &format!("from: {peers}")));
        open.assert_only(&[8080]);
        let mut open = self.ingress_flows(&[1, 2]);
        open.assert_only(&[8080]);
        self.assert_unrestricted(self.host(), 1);
        let [web, db, far] = &self.shop.pods;
        for ip in ["10.96.0.2", "10.96.0.3", "fd00:96::2", "fd00:96::3"] {
            let flow = web.namespace.flow(Tcp, socket_address(ip, 80), 0);
            let reply =
                flow.and_then(|mut it| it.exchange([1000 * SMALL; 2], Duration::from_secs(20)));
            let source = reply.expect("a reply").source.ip().to_string();
            assert!(web.backend().0.contains(&source), "{ip} saw {source}");
        }

        self.set_policy("db, far", "policyTypes: [Ingress]");
        Self::assert_blocked(open, &[&db.namespace, &far.namespace]);
    }

    fn check_egress(&self) {
        let peers = format!("to: [{{podSelector: {{}}}}, {NODE_BLOCKS}]");
        self.set_policy("web", &allow_8080("egress", &peers));
        let mut open = self.egress_flows();
        open.assert_only(&[8080]);
        self.assert_unrestricted(&self.shop.pods[0].namespace, 0);

        self.set_policy("web", "policyTypes: [Egress]");
        let [_, db, far] = self.shop.pods.each_ref().map(|it| &it.namespace);
        Self::assert_blocked(open, &[db, far, &self.shop.outside]);
    }

    fn check_interlock(mut self) {
        self.set_policy("db", "policyTypes: [Ingress, Egress]");
        self.shop.agents[0].kill();
        self.host().run("nft delete table inet viaduct");
        let [web, db, far] = self.shop.pods.each_ref().map(|it| &it.namespace);
        let mut flows = self.ingress_flows(&[1]);
        for it in &self.frontends {
            // A pod can send UDP to its own node while the table is missing.
            if !OVERLAY.contains(&&*it.backend.ip().to_string()) {
                flows.open(db, it.address, it.backend.port());
            }
        }
        Self::assert_blocked(flows, &[web, db, far, &self.shop.outside]);
    }

    fn add_flowtable(&self) {
        self.feed("nft -f -", FLOWTABLE);
        wait_for("the exemption", || {
            self.host()
                .run("nft list chains")
                .contains("flowtable_exempt")
        });
    }

    fn web_uses_flowtable(&self) -> bool {
        self.host()
            .run("conntrack -L -s 10.244.1.2")
            .contains("OFFLOAD")
    }
}

/// Returns the spec of a policy that allows only port 8080 with `peers`, in one `direction`.
fn allow_8080(direction: &str, peers: &str) -> String {
    format!(
        "policyTypes: [Ingress, Egress], {direction}: [{{{peers}, ports: [{{port: 8080}}, \
         {{port: 8080, protocol: UDP}}]}}]"
    )
}

#[test]
#[ignore = "needs IPVS: ./dev test netfilter"]
fn policies_are_enforced_beside_ipvs() {
    let site = Site::new();
    site.proxy_with_ipvs();
    site.check_ingress();
    site.check_egress();
    site.check_interlock();
}

#[test]
#[ignore = "needs flowtables: ./dev test netfilter"]
fn policies_are_enforced_beside_a_flowtable() {
    let site = Site::new();
    site.proxy_with_dnat();
    site.host()
        .run("sysctl -qw net.netfilter.nf_conntrack_udp_timeout=600");
    let mut old = Flows::default();
    site.open_from_web(&mut old, OUTSIDE.map(str::to_owned));
    old.assert_only(&PORTS);
    site.add_flowtable();
    site.check_ingress();

    // Only the flows that are older than the flowtable enter it.
    assert!(!site.web_uses_flowtable());
    old.assert_only(&PORTS);
    assert!(site.web_uses_flowtable());
    site.set_policy("web", "policyTypes: [Egress]");
    wait_for("the flows to leave the flowtable", || {
        // Traffic keeps the entries from expiring.
        old.assert_only(&[]);
        !site.web_uses_flowtable()
    });
    sleep(Duration::from_secs(2));
    Site::assert_blocked(old, &[&site.shop.outside]);

    site.check_egress();
    site.check_interlock();
}

/// The rule forwards locked packets past the policies, as a flowtable does.
#[test]
fn unevaluated_packets_do_not_leave_through_the_underlay() {
    let mut site = Site::new();
    site.set_policy("web", "policyTypes: [Egress]");
    site.shop.agents[0].kill();
    site.host().run("nft delete table inet viaduct");
    let bypass = "table inet bypass { chain unlock {
        type filter hook prerouting priority 0; iifname veth-web meta pkttype set host; }; }";
    site.feed("nft -f -", bypass);
    site.host()
        .run("sysctl -qw net.ipv4.ip_forward_update_priority=0");
    let mut flows = Flows::default();
    for ip in OUTSIDE {
        flows.open(&site.shop.pods[0].namespace, socket_address(ip, 8080), 8080);
    }
    Site::assert_blocked(flows, &[&site.shop.outside]);
}

/// The evaluation of a pod's requests to its node is deferred even on a host without IPVS.
#[test]
fn policies_are_enforced_beside_dnat_rules() {
    let site = Site::new();
    site.proxy_with_dnat();
    site.check_ingress();
    site.check_egress();
    site.check_interlock();
}
