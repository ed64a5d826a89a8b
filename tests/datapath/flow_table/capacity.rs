//! Tests the flow table under pressure, and its resizing.

use std::net::UdpSocket;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use serde_json::Value;
use viaduct_api::flows::Flows;
use viaduct_router::attached_program_ids;

use super::{Cluster, PORT, Pair, SERVICES, TIMEOUT, bpftool};
use crate::common::Transport::{Tcp, Udp};
use crate::common::{Pod, SMALL, TestAgent, decode, socket_address, wait_for};

/// Longer than a UDP flow needs to become a stream, and than an idle NAT entry lasts.
const STREAM_TIME: Duration = Duration::from_millis(4500);

impl Cluster {
    /// Restarts the agents with tables of `size` entries.
    fn resize(agents: &mut [TestAgent], size: u32) {
        for agent in agents {
            agent.stop();
            let config = std::fs::read_to_string(agent.file()).unwrap();
            let lines: Vec<_> = config
                .lines()
                .filter(|it| !it.starts_with("max_flows"))
                .collect();
            std::fs::write(agent.file(), lines.join("\n")).unwrap();
            agent.edit_config("[ebpf]\n", &format!("[ebpf]\nmax_flows = {size}\n"));
            agent.start();
        }
    }

    fn entries(&self, node: u8) -> u64 {
        let usage = self
            .table_pin(node)
            .with_file_name("hooks-map-flow_usage-3");
        let entries = &bpftool("dump", &usage)[0]["formatted"]["value"]["entries"];
        entries.as_u64().unwrap()
    }
}

#[test]
fn finished_flows_yield_to_new_ones() {
    let mut cluster = Cluster::start(None);
    Cluster::resize(&mut cluster.0.agents, 1024);
    cluster.isolate();
    let [client, other, _, far] = &cluster.0.pods;
    let [own, vip] = [&*far.v4(), SERVICES[1][0]].map(|it| socket_address(it, PORT));
    for node in &cluster.0.nodes {
        for timeout in ["udp_timeout", "udp_timeout_stream"] {
            (node.namespace).run(&format!(
                "sysctl -w net.netfilter.nf_conntrack_{timeout}=600"
            ));
        }
    }
    let mut kept = cluster.open_all(Udp, 10_000);
    sleep(STREAM_TIME);
    kept.iter().for_each(Pair::check);
    kept.extend(cluster.open_all(Tcp, 11_000));
    let query = |pod: &Pod, port, to| {
        let server = far
            .namespace
            .flow(Udp, socket_address(&pod.v4(), port), PORT);
        let pair = Pair([server, pod.namespace.flow(Udp, to, port)].map(|it| it.unwrap().socket));
        pair.send_from(1);
        pair
    };
    kept.push(query(other, 12_000, own));
    let answered = query(client, 13_000, vip);
    answered.send_from(0);

    for first in (20_000..21_500).step_by(150) {
        (first..first + 150).for_each(|port| query(client, port, own).send_from(0));
        wait_for("room", || (1..=2).all(|node| cluster.entries(node) < 320));
    }
    for agent in &cluster.0.agents {
        let flows: Flows = decode(&agent.command("flows -o json --pod veth-other").1);
        assert_eq!(flows.overflow_packets, 0);
    }
    assert!(!cluster.is_in_table(20_000) && cluster.is_in_table(21_499));
    kept.iter().for_each(Pair::check);

    // Conntrack still has the NAT of an evicted flow.
    wait_for("the eviction", || !cluster.is_in_table(13_000));
    cluster.0.bed.manifest("policy.yaml", "");
    wait_for("the end of the policy", || {
        far.namespace.ping(&client.v4(), 1, 56) == 1
    });
    answered.check();
}

#[test]
fn resizing_loses_no_connection() {
    let mut cluster = Cluster::start(None);
    cluster.isolate();
    let mut idle = cluster.open_all(Tcp, 10_000);
    idle.extend(cluster.open_all(Udp, 11_000));
    for (size, first_port) in [(2048, 20_000), (4096, 21_000)] {
        let [client, _, _, far] = &cluster.0.pods;
        let targets = [&*far.v4(), SERVICES[1][0]].map(|it| socket_address(it, PORT));
        let is_done = AtomicBool::new(false);
        let opened: Vec<_> = scope(|scope| {
            let opener = scope.spawn(|| {
                let ports = (first_port..first_port + 200).zip(targets.iter().cycle());
                let ports = ports.take_while(|_| !is_done.load(Ordering::Relaxed));
                let pairs = ports.map(|(port, to)| {
                    sleep(Duration::from_millis(15));
                    Pair::open(Tcp, (client, port), (far, targets[0]), *to)
                });
                pairs.collect()
            });
            Cluster::resize(&mut cluster.0.agents, size);
            is_done.store(true, Ordering::Relaxed);
            opener.join().unwrap()
        });
        assert_eq!(bpftool("show", &cluster.table_pin(1))["max_entries"], size);
        idle.iter().chain(&opened).for_each(Pair::check);
    }
    let _new = cluster.open_all(Tcp, 12_000);
    assert!(cluster.is_in_table(12_000) && !cluster.is_in_conntrack(12_000));
}

/// A busy resolver reuses each port, so that conntrack soon has a stream for every one.
#[test]
fn a_reused_port_reaches_its_backend_on_the_fast_path() {
    let cluster = Cluster::start_with(None, &[("VIADUCT_TEST_MAP_ENTRIES", "1024")]);
    let ([client, _, _, far], node) = (&cluster.0.pods, &cluster.0.nodes[0].namespace);
    let _server = far.namespace.serve("server", &[PORT]);
    let query = || {
        for service in SERVICES[1] {
            let flow = client
                .namespace
                .flow(Udp, socket_address(service, PORT), 10_000);
            flow.unwrap().exchange([SMALL; 2], TIMEOUT).expect(service);
        }
    };
    let streams = || {
        let table = node.run("cat /proc/net/nf_conntrack");
        let is_stream = |it: &&str| it.contains("sport=10000 ") && it.contains("ASSURED");
        table.lines().filter(is_stream).count()
    };
    wait_for("the streams", || {
        query();
        sleep(STREAM_TIME);
        streams() == 2
    });
    node.run("nft add table inet own { chain f { type filter hook forward priority 0 ; udp sport 10000 counter ; } ; }");
    let forwarded = || node.run("nft list table inet own");
    // The kernel also gets a query while the agent rewrites its table, as it may for this rule.
    wait_for("queries that bypass the kernel", || {
        sleep(STREAM_TIME);
        let before = forwarded();
        client.namespace.enter(|| {
            let busy = UdpSocket::bind("0.0.0.0:0").unwrap();
            for to in (20_000..20_020).map(|port| socket_address(SERVICES[0][0], port)) {
                busy.send_to(b"x", to).unwrap();
            }
        });
        query();
        forwarded() == before
    });
}

/// An agent that is killed during a resize leaves the old maps pinned, also for an older release.
#[test]
fn resizing_freezes_the_old_programs_but_not_their_pinned_maps() {
    let mut cluster = Cluster::start(None);
    let pin = |name: &str| cluster.table_pin(1).with_file_name(name);
    let (usage, config) = (pin("hooks-map-old-usage"), pin("hooks-map-old-config"));
    std::fs::hard_link(pin("hooks-map-flow_usage-3"), &usage).unwrap();
    let run = |args: String| {
        cluster.0.nodes[0]
            .namespace
            .run(&format!("bpftool -j {args}"))
    };
    let programs =
        (cluster.0.nodes[0].namespace).enter(|| attached_program_ids(usage.parent().unwrap()));
    let program: Value = decode(&run(format!("prog show id {}", programs[0])));
    let mut maps = program["map_ids"].as_array().unwrap().iter();
    let id = maps.find(|it| run(format!("map show id {it}")).contains("flow_config"));
    run(format!("map pin id {} {}", id.unwrap(), config.display()));

    Cluster::resize(&mut cluster.0.agents[..1], 1024);
    let [usage, config] =
        [usage, config].map(|it| bpftool("dump", &it)[0]["formatted"]["value"].take());
    assert!(usage["entries"].as_u64().unwrap() < 1024);
    assert_eq!(config["capacity"], 0);
}

#[test]
fn evicted_queries_make_room_in_a_crowded_conntrack_table() {
    let cluster = Cluster::start_with(None, &[("VIADUCT_TEST_MAP_ENTRIES", "1024")]);
    let ([client, _, _, far], node) = (&cluster.0.pods, &cluster.0.nodes[0].namespace);
    let _server = far.namespace.serve("server", &[PORT]);
    node.run("sysctl -w net.netfilter.nf_conntrack_udp_timeout=900");
    let size: usize = decode(&node.run("sysctl -n net.netfilter.nf_conntrack_max"));
    node.enter(|| {
        for from in (40_000_u16..).take(size * 4 / 5 / 1000) {
            let socket = UdpSocket::bind(("127.0.0.1", from)).unwrap();
            for to in 20_000..21_000 {
                socket.send_to(b"x", ("127.0.0.1", to)).unwrap();
            }
        }
    });
    // The agent reads the new timeout meanwhile, so no entry expires by itself.
    sleep(STREAM_TIME);
    let (service, mut ports) = (socket_address(SERVICES[1][0], PORT), 10_000_u16..);
    wait_for("fewer entries than queries", || {
        for port in ports.by_ref().take(100) {
            let mut flow = client.namespace.flow(Udp, service, port).unwrap();
            flow.exchange([SMALL; 2], TIMEOUT).expect("a reply");
        }
        let entries = node.run(&format!("conntrack -L -p udp -d {}", service.ip()));
        entries.lines().count() + 100 < usize::from(ports.start - 10_000)
    });
}

/// A resolver sends its A and AAAA queries from one port.
#[test]
fn a_query_to_a_service_stays_until_its_last_reply() {
    let cluster = Cluster::start_with(None, &[("VIADUCT_TEST_MAP_ENTRIES", "1024")]);
    let [client, _, _, far] = &cluster.0.pods;
    let service = socket_address(SERVICES[1][0], PORT);
    let query = |port| {
        let server = (far.namespace).flow(Udp, socket_address(&client.v4(), port), PORT);
        let client = client.namespace.flow(Udp, service, port);
        let pair = Pair([server, client].map(|it| it.unwrap().socket));
        pair.send_from(1);
        pair
    };
    // A flow without a reply is stale after five seconds, which a busy host can take.
    let mut ports = (10_000..).step_by(200);
    wait_for("a round of under five seconds", || {
        let started = Instant::now();
        let first = ports.next().unwrap();
        let pending = query(first);
        pending.send_from(1);
        pending.send_from(0);
        (first + 1..first + 200).for_each(|port| query(port).send_from(0));
        wait_for("a later query's eviction", || {
            !cluster.is_in_table(first + 1)
        });
        let has_stayed = cluster.is_in_table(first);
        let is_conclusive = started.elapsed() < Duration::from_secs(5);
        assert!(has_stayed || !is_conclusive);
        has_stayed
    });
}
