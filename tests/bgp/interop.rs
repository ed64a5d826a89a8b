//! One scenario for each router: three nodes with DSR, a four-octet AS number, a password, and a
//! client behind the router.

use std::{fs, thread};

use serde_json::json;

use super::rig::{POOL, WEB, await_established, await_problem, edit_node, peer, service, sessions};
use super::routers::{Daemon, Router};
use crate::common::{
    Flow, Namespace, Pod, TestAgent, Topology, TopologyBuilder, Transport, pod_prefixes,
    responders, wait_for,
};

const ASN: u32 = 4_200_000_001;
const PASSWORD: &str = "correct-horse";
const ADDRESSES: [&str; 2] = ["203.0.113.7", "2001:db8:7::7"];
const PORTS: &str = "[{port: 8081}]";

struct Scenario {
    router: Router,
    client: Namespace,
    cluster: Topology<2, 3>,
}

impl Scenario {
    fn start(daemon: Daemon) -> Self {
        let mut hosts = TopologyBuilder::<3>::new();
        let (client, gateway) = (
            hosts.bed.client_behind_small_mtu(&hosts.outside),
            &hosts.outside,
        );
        gateway.run("ip address add fd00:51::1/64 dev home");
        client.ip(&[
            "address add fd00:51::2/64 dev eth0",
            "route add ::/0 via fd00:51::1",
        ]);
        gateway.run(
            "sysctl -qw net.ipv6.conf.all.forwarding=1 net.ipv4.fib_multipath_hash_policy=1 \
             net.ipv6.fib_multipath_hash_policy=1",
        );
        let router = Router::for_nodes(daemon, &hosts.bed, gateway, ASN, PASSWORD);
        let file = hosts.bed.directory.path().join("password");
        fs::write(&file, format!("{PASSWORD}\n")).expect("a file");
        let keys = format!(
            "forwarding = 'dsr'\n{POOL}{}[[bgp.advertisements]]\npod_cidrs = true\n\
             [[bgp.advertisements]]\ncommunities = ['64999:7', 'large:64999:8:9']\n",
            peer(
                "192.0.2.50",
                ASN,
                &format!("password_file = '{}'", file.display())
            )
        );
        let cluster = hosts.start_with_keys([(1, "one"), (2, "two")], &keys);
        let servers = cluster
            .pods
            .each_ref()
            .map(|it| it.namespace.serve(&it.v4(), &[8081]));
        let backends = cluster.pods.each_ref().map(Pod::backend);
        cluster
            .bed
            .manifest("slices.yaml", &cluster.bed.slices("web", PORTS, &backends));
        service(&cluster.bed, "web", 7, "Cluster");
        Self {
            router,
            client,
            cluster: cluster.with_servers(servers),
        }
    }

    fn await_routes(&self, nodes: &[u8]) {
        self.router.await_next_hops(&WEB, nodes);
        for address in ADDRESSES {
            wait_for(address, || {
                self.client.gets_reply(Transport::Tcp, address, 80)
            });
        }
    }

    /// Opens connections, and checks that the router spreads them over all nodes.
    fn connect_through_all_nodes(&self) -> Vec<Flow> {
        self.await_routes(&[1, 2, 3]);
        for prefix in WEB {
            let paths = self
                .router
                .paths(prefix)
                .replace(", ", ":")
                .replace(',', ":");
            for attribute in [&ASN.to_string(), "64999:7", "64999:8:9"] {
                assert!(paths.contains(attribute), "{attribute}: {paths}");
            }
        }
        let gateway = &self.cluster.outside;
        gateway.run(
            "nft add table inet ecmp { chain hops { type filter hook forward priority 0 ; } ; }",
        );
        for n in 1..=3 {
            for hop in [
                format!("ip nexthop 192.0.2.{n}"),
                format!("ip6 nexthop fd00:99::{n}"),
            ] {
                gateway.run(&format!("nft add rule inet ecmp hops rt {hop} counter"));
            }
        }
        let flows = ADDRESSES.map(|it| self.client.connections(it, 80, 40));
        let counters = gateway.run("nft list table inet ecmp");
        assert!(!counters.contains("packets 0 "), "{counters}");
        flows.into_iter().flatten().collect()
    }

    /// Stops all agents and starts them again, while `traffic` runs. Each podCIDR has one path, so
    /// a flap of any session removes a prefix.
    fn restart_agents(&mut self, stop: fn(&mut TestAgent), mut traffic: impl FnMut()) {
        for step in [stop, TestAgent::start, |it| await_established(it)] {
            thread::scope(|scope| {
                let agents = scope.spawn(|| self.cluster.agents.iter_mut().for_each(step));
                wait_for("the agents", || {
                    let is_done = agents.is_finished();
                    traffic();
                    is_done
                });
            });
            assert_eq!(WEB.map(|it| self.router.next_hops(it)), [[1, 2, 3]; 2]);
        }
        assert!(sessions(&self.cluster.agents[0])[0].graceful_restart);
    }

    fn cleanup_withdraws(&mut self) {
        self.cluster.agents[2].kill();
        let output = self.cluster.agents[2].cleanup();
        assert!(!output.contains("warning"), "{output}");
        // The wait is shorter than the restart time. It also shows that the monitor works.
        for prefix in pod_prefixes(3) {
            wait_for(&prefix, || self.router.removals().contains(&prefix));
        }
    }

    fn local_service_follows_its_backends(&self) {
        let (bed, [one, two]) = (&self.cluster.bed, &self.cluster.pods);
        service(bed, "web", 7, "Local");
        let on_first = format!("\"nodeName\":\"{}\"", bed.node_name(1));
        let terminating = json!({"ready": false, "serving": true, "terminating": true});
        let slices = bed.slices("web", PORTS, &[one.backend(), two.backend()]);
        bed.manifest(
            "slices.yaml",
            &slices.replace(
                &on_first,
                &format!("{on_first},\"conditions\":{terminating}"),
            ),
        );
        self.await_routes(&[2]);
        bed.manifest("slices.yaml", &slices);
        self.await_routes(&[1, 2]);
    }

    fn sessions_recover_and_name_the_cause(&mut self) {
        let [first, second, _] = &self.cluster.agents;
        let file = self.cluster.bed.directory.path().join("password");
        // A connection attempt keeps its password while it retransmits its SYN.
        fs::write(&file, "battery-staple").expect("a file");
        self.router.restart(|| {
            await_problem(first, "is down: the peer");
            await_problem(second, "is down: the peer");
        });
        await_problem(first, "the password is wrong");
        first.reload(|it| it.replace(&ASN.to_string(), "64888"));
        fs::write(&file, PASSWORD).expect("a file");
        await_problem(first, "expects another AS than `my_asn` 64888");
        first.reload(|it| it.replace("my_asn = 64888", &format!("my_asn = {ASN}")));
        await_established(first);
        await_established(second);
        self.await_routes(&[1, 2]);
        assert!(!first.log().contains(PASSWORD) && !first.log().contains("battery"));
    }
}

fn run(daemon: Daemon) {
    let mut it = Scenario::start(daemon);
    let mut flows = it.connect_through_all_nodes();
    let monitor = it.router.monitor();
    let backends = responders(&mut flows);
    assert!(!backends.contains(&None), "{backends:?}");
    let mut traffic = || {
        assert_eq!(
            flows.iter_mut().map(Flow::responder).collect::<Vec<_>>(),
            backends
        );
    };
    it.restart_agents(TestAgent::stop, &mut traffic);
    it.restart_agents(TestAgent::kill, &mut traffic);
    assert_eq!(it.router.removals(), "");

    let label = json!({"node.kubernetes.io/exclude-from-external-load-balancers": ""});
    edit_node(&it.cluster.bed, 3, |node| {
        node["metadata"]["labels"] = label;
    });
    it.await_routes(&[1, 2]);
    traffic();
    assert!(!it.router.removals().contains("244"), "the podCIDRs stay");
    it.cleanup_withdraws();
    drop(monitor);
    it.local_service_follows_its_backends();
    it.sessions_recover_and_name_the_cause();
}

#[test]
fn bird() {
    run(Daemon::Bird);
}

#[test]
fn frr() {
    run(Daemon::Frr);
}

#[test]
fn gobgp() {
    run(Daemon::GoBgp);
}
