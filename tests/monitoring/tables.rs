//! Tests that bounded tables have gauges, and that a full one is reported.

use std::fs;
use std::net::UdpSocket;

use super::metrics::{METRICS_CONFIG, await_ready, scrape};
use crate::common::Transport::{Tcp, Udp};
use crate::common::{
    AgentSetup, TestAgent, TestAttachMode, Topology, TopologyBuilder, kernel_version, wait_for,
};

const SERVICE_IP: &str = "10.96.0.1";

fn start() -> Topology<2, 1> {
    let setup = AgentSetup {
        more: &format!("services = true\nbalancing = 'least-connections'\n{METRICS_CONFIG}"),
        attach_mode: Some(TestAttachMode::FastPath),
        ..AgentSetup::default()
    };
    let pods = [(1, "busy"), (1, "web")];
    TopologyBuilder::new().start_with_cni(pods, &setup, |_| serde_json::json!({}))
}

fn gauge(agent: &TestAgent, kind: &str, table: &str) -> Option<u32> {
    let series = format!("viaduct_table_{kind}{{table=\"{table}\"}}");
    scrape(&agent.namespace).get(&series)?.parse().ok()
}

/// Waits until the status has a problem with all of `words`, and the metrics agree.
fn await_full(agent: &TestAgent, table: &str, words: &[&str]) {
    wait_for(words[0], || {
        let mut problems = agent.status().problems.into_iter();
        problems.any(|it| !it.not_ready && words.iter().all(|word| it.text.contains(word)))
    });
    wait_for("the gauge", || gauge(agent, "full", table) == Some(1));
}

#[test]
fn full_flow_tables_name_the_pod_that_fills_them() {
    let mut cluster = start();
    let ([busy, web], agent) = (&cluster.pods, &mut cluster.agents[0]);
    // Conntrack's limit is global, so the agent gets a file in its place.
    let max = cluster.bed.directory.path().join("max");
    fs::write(&max, "100000000").expect("a file");
    agent.stop();
    let sysctl = "/proc/sys/net/netfilter/nf_conntrack_max";
    agent.mount(&format!("mount -o bind,ro {} {sysctl}", max.display()));
    agent.edit_config("[ebpf]\n", "[ebpf]\nmax_flows = 1024\n");
    agent.start();
    await_ready(&agent.namespace);
    assert_eq!(gauge(agent, "capacity", "flow_table"), Some(1024));
    for table in ["flow_table", "conntrack"] {
        assert_eq!(gauge(agent, "full", table), Some(0), "{table}");
    }

    let socket = busy.namespace.enter(|| UdpSocket::bind("0.0.0.0:0"));
    let socket = socket.expect("a socket");
    wait_for("the top client", || {
        for port in 20_000..22_000 {
            let _ = socket.send_to(b"x", (web.v4(), port));
        }
        scrape(&agent.namespace).contains_key(
            "viaduct_table_top_client_entries{client=\"shop/veth-busy\",table=\"flow_table\"}",
        )
    });
    let pod = "from shop/veth-busy";
    await_full(agent, "flow_table", &["the flow table is full", pod]);
    let entries = gauge(agent, "entries", "flow_table").expect("a gauge");
    assert!((256..=1024).contains(&entries), "{entries}");
    fs::write(&max, "500").expect("a file");
    await_full(agent, "conntrack", &["the conntrack table is full", pod]);
}

#[test]
fn gauges_follow_maps_and_a_full_affinity_map_drops_nothing() {
    let cluster = start();
    let ([busy, web], agent, bed) = (&cluster.pods, &cluster.agents[0], &cluster.bed);
    let ports = "[{name: t, port: 80}, {name: u, protocol: UDP, port: 80}]";
    let service = format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: shop}}\n\
         spec: {{clusterIP: {SERVICE_IP}, sessionAffinity: ClientIP, ports: {ports}}}\n"
    );
    let slices = bed.slices("web", ports, &[web.backend()]);
    bed.manifest("web.yaml", &format!("{service}{slices}"));
    let _server = web.namespace.serve("web", &[80]);
    wait_for("the Service", || {
        busy.namespace.gets_reply(Tcp, SERVICE_IP, 80)
    });
    await_ready(&agent.namespace);
    let await_entries = |table, entries| {
        wait_for(table, || gauge(agent, "entries", table) == Some(entries));
    };

    let listed = agent.namespace.run("nft list map inet viaduct sticky");
    let elements: Vec<_> = (listed.matches("expires").count()..65_536)
        .map(|it| format!("{it} . tcp . 1 timeout 1h : 1"))
        .collect();
    let script = bed.directory.path().join("fill.nft");
    let text = format!("add element inet viaduct sticky {{{}}}", elements.join(","));
    fs::write(&script, text + "\n").expect("a file");
    agent.namespace.run(&format!("nft -f {}", script.display()));
    wait_for("a new client's reply", || {
        busy.namespace.gets_reply(Udp, SERVICE_IP, 80)
    });
    await_full(agent, "nft/sticky", &["the nftables set sticky is full"]);
    await_entries("nft/sticky", 65_536);
    await_entries("bpf/locals", 4);
    await_entries("nft/quota_overflow", 0);
    bed.manifest("web.yaml", &(service.replace("ClientIP", "None") + &slices));
    if kernel_version() >= [5, 14] {
        wait_for("a backend's connection counter", || {
            busy.namespace.gets_reply(Tcp, SERVICE_IP, 80)
                && gauge(agent, "entries", "bpf/socket_lb/connections") == Some(1)
        });
    }
    if kernel_version() >= [6, 6] {
        await_entries("bpf/udp_backoffs", 0);
    }
    wait_for("a flow", || gauge(agent, "entries", "flow_list") > Some(0));
}
