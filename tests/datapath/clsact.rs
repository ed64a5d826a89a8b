//! Tests of tc programs attached as clsact filters, as on kernels without tcx. Other software may
//! have filters on the same qdisc.

use std::fs;

use crate::common::{
    AgentSetup, Container, Node, NodePair, Runtime, TestAttachMode, Testbed, addresses,
    one_agent_with, plugin, wait_for,
};

const FOREIGN_FILTER: &str = "tc filter add dev eth0 ingress protocol all prio 7 u32 match u32 0 0 \
                      action mirred egress mirror dev lo continue";

fn clsact() -> AgentSetup<'static> {
    AgentSetup {
        clsact: true,
        ..AgentSetup::default()
    }
}

fn has_filters(node: &Node) -> [bool; 2] {
    ["eth0", "veth-web"].map(|interface| node.filters(interface).contains("viaduct/"))
}

/// Returns the packet count of a tc filter that other software has attached to the underlay
/// interface.
fn foreign_filter_packets(node: &Node) -> u64 {
    let filters = node.filters("eth0");
    let sent = filters.split_once(" bytes ").expect("a count").1;
    let count = sent.split_whitespace().next().expect("a number");
    count.parse().expect("packets")
}

/// Pings the other pod, and asserts that the fast path forwards the packets, not the kernel.
fn assert_fast_path(pair: &NodePair) {
    let [web, far] = &pair.pods;
    let before = (pair.fast_path_packets(), pair.kernel_packets());
    assert_eq!(web.namespace.ping(&far.v4(), 3, 56), 3);
    assert!(pair.fast_path_packets() >= before.0 + 3, "by the fast path");
    assert_eq!(pair.kernel_packets(), before.1, "by the kernel");
}

#[test]
fn foreign_filters_keep_working_and_survive_cleanup() {
    let mut pair = NodePair::with_queues(&clsact(), 1, 1, |node| {
        node.namespace.run("tc qdisc add dev eth0 clsact");
        node.namespace.run(FOREIGN_FILTER);
    });
    assert_eq!(has_filters(&pair.nodes[0]), [true, true]);
    let seen = foreign_filter_packets(&pair.nodes[0]);
    assert_fast_path(&pair);
    assert!(foreign_filter_packets(&pair.nodes[0]) >= seen + 3);
    pair.agents[0].stop();
    assert_eq!(has_filters(&pair.nodes[0]), [true, true]);
    assert_fast_path(&pair);
    // One on the underlay, and two each (ingress and egress) on the pod and the VXLAN device.
    assert!(pair.agents[0].cleanup().contains("5 eBPF programs removed"));
    assert_eq!(has_filters(&pair.nodes[0]), [false, false]);
    let qdiscs = pair.nodes[0].namespace.run("tc qdisc show");
    let left: Vec<&str> = qdiscs.lines().filter(|it| it.contains("clsact")).collect();
    assert_eq!(left.len(), 1, "{left:?}");
    assert!(left[0].contains("dev eth0"), "{left:?}");
    let seen = foreign_filter_packets(&pair.nodes[0]);
    pair.nodes[1].namespace.run("ping -c 1 192.0.2.1");
    assert!(foreign_filter_packets(&pair.nodes[0]) > seen);
}

#[test]
fn removed_filters_are_restored() {
    let pair = NodePair::new(&clsact());
    for interface in ["eth0", "veth-web"] {
        let remove = format!("tc qdisc del dev {interface} clsact");
        pair.nodes[0].namespace.run(&remove);
    }
    wait_for("the filters", || {
        has_filters(&pair.nodes[0]) == [true, true]
    });
    assert_fast_path(&pair);
}

#[test]
fn restart_replaces_programs_in_filters() {
    let mut pair = NodePair::new(&clsact());
    let interfaces = |attachments: &[(String, String)]| -> Vec<String> {
        attachments.iter().map(|(name, _)| name.clone()).collect()
    };
    let before = pair.attachments(0);
    assert_eq!(interfaces(&before), ["eth0", "veth-web", "viaduct.1"]);
    pair.agents[0].kill();
    assert_eq!(pair.attachments(0), before);
    assert_fast_path(&pair);
    pair.agents[0].start();
    let after = pair.attachments(0);
    assert_eq!(interfaces(&after), interfaces(&before));
    for (old, new) in before.iter().zip(&after) {
        assert_ne!(old, new, "another program");
    }
    assert_fast_path(&pair);
}

/// An agent switches between clsact filters and tcx links when it restarts after a kernel upgrade,
/// a kernel downgrade or a configuration change.
#[test]
fn restart_switches_between_clsact_and_tcx() {
    let mut pair = NodePair::new(&clsact());
    let streams = pair.streams();
    for (from, to, filters) in [("clsact", "tcx", false), ("tcx", "clsact", true)] {
        pair.agents[0].stop();
        let [from, to] = [from, to].map(|kind| format!("tc = \"{kind}\""));
        pair.agents[0].edit_config(&from, &to);
        pair.agents[0].start();
        assert_eq!(has_filters(&pair.nodes[0]), [filters; 2]);
        assert_fast_path(&pair);
        for stream in &streams {
            stream.await_progress();
        }
    }
}

/// New containers start with clsact filters, because a filter attaches at once, whereas attaching a
/// tcx link blocks in the kernel. The agent then moves one container per second from filters to tcx
/// links.
#[test]
fn containers_start_with_filters_then_get_tcx_links() {
    let mut bed = Testbed::new();
    let setup = AgentSetup {
        attach_mode: Some(TestAttachMode::FastPath),
        ..AgentSetup::default()
    };
    let (node, agent) = one_agent_with(&mut bed, &setup);
    let runtime = Runtime::new(&agent);
    // Enough that some still have a filter when the slowest ADD returns.
    let insides: Vec<_> = (0..12).map(|n| bed.namespace(&format!("c{n}"))).collect();
    let containers: Vec<_> = insides.iter().map(Container::new).collect();
    let pins = bed.pins().join(&agent.name);
    let links = || {
        let pins = fs::read_dir(&pins).expect("pins").flatten();
        let names = pins.map(|pin| pin.file_name().to_string_lossy().into_owned());
        names.filter(|name| name.starts_with("link-tc-")).count()
    };
    let before = links();
    let calls: Vec<_> = containers
        .iter()
        .map(|it| runtime.start(plugin(), "ADD", it))
        .collect();
    let results: Vec<_> = calls
        .into_iter()
        .map(|call| Runtime::finish(call).ok())
        .collect();
    let interfaces: Vec<_> = results
        .iter()
        .map(|it| it["interfaces"][0]["name"].as_str().map(str::to_owned))
        .map(|name| name.expect("a name"))
        .collect();
    let filters = || {
        let all = interfaces.iter();
        all.filter(|it| node.filters(it).contains("viaduct/"))
            .count()
    };
    // The last container pings the first. Its tc program forwards the packets, as a filter or as a
    // link.
    let to = &addresses(&results[0])[0];
    let last = interfaces.last().expect("twelve");
    let fast_path_packets = || {
        let endpoints = agent.interfaces().interfaces;
        let interface = endpoints
            .iter()
            .find(|it| it.interface.as_ref() == Some(last));
        interface.expect("its row").fast_path.forwarded.rx_packets
    };
    let assert_forwarded = || {
        let before = fast_path_packets();
        assert_eq!(insides[11].ping(to, 3, 56), 3);
        assert_eq!(fast_path_packets(), before + 3);
    };
    assert!(filters() > 0, "some are filters still");
    assert_forwarded();
    wait_for("links to replace all filters", || {
        filters() == 0 && links() == before + interfaces.len()
    });
    assert_forwarded();
    for container in &containers {
        runtime.del(container);
    }
    assert_eq!(links(), before, "they go with the containers");
}
