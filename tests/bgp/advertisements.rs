//! Which nodes announce which prefixes to which peers.

use serde_json::json;

use super::rig::{POOL, WEB, await_established, await_problem, edit_node, peer, service, sessions};
use super::routers::{Daemon, Router};
use crate::common::nftables::lock_table;
use crate::common::{AgentSetup, TopologyBuilder, wait_for};

const NODES: [&str; 2] = ["192.0.2.1 as 65001", "192.0.2.2 as 65001"];

#[test]
fn selectors_and_attributes_apply_to_ibgp_over_ipv6() {
    let hosts = TopologyBuilder::<1>::new();
    let router = Router::bird(
        &hosts.bed,
        &hosts.outside,
        &["fd00:99::1 as 65000; direct; password \"v6\""],
    );
    let file = hosts.bed.directory.path().join("password");
    std::fs::write(&file, "v6").expect("a file");
    for (name, n, policy) in [
        ("web", 7, "Cluster"),
        ("db", 70, "Cluster"),
        ("other", 130, "Cluster"),
        ("local", 20, "Local"),
    ] {
        service(&hosts.bed, name, n, policy);
    }
    let keys = format!(
        "{POOL}[[load_balancer.pools]]\nname = 'other'\naddresses = ['203.0.113.128/25']\n{}{}\
         [[bgp.advertisements]]\nip_address_pools = ['routed']\nservice_selectors = ['app!=db']\n\
         aggregation_length = 28\naggregation_length_v6 = 64\n\
         [[bgp.advertisements]]\nservice_selectors = ['app=web']\ncommunities = ['1:1']\n\
         local_pref = 250\n\
         [[bgp.advertisements]]\nservice_selectors = ['app=web']\ncommunities = ['no-export']\n\
         [[bgp.advertisements]]\npeers = ['spare']\n\
         [[bgp.advertisements]]\nnode_selectors = ['rack=b']\n",
        peer(
            "fd00:99::50",
            65000,
            &format!(
                "node_selectors = ['rack=a']\npassword_file = '{}'",
                file.display()
            )
        ),
        peer(
            "fd00:99::50",
            65000,
            "name = 'spare'\nnode_selectors = ['spare']"
        ),
    );
    let cluster = hosts.start_with_keys([(1, "one")], &keys);
    let ([agent], bed) = (&cluster.agents, &cluster.bed);
    assert!(
        agent
            .command("status")
            .1
            .contains("no peer selects this node")
    );
    let label = |labels| edit_node(bed, 1, |node| node["metadata"]["labels"] = labels);
    label(json!({"rack": "a", "spare": ""}));
    let expected = ["203.0.113.0/28", WEB[0], "2001:db8:7::/64", WEB[1]];
    router.await_next_hops(&expected, &[1]);
    assert_eq!(sessions(agent)[0].announced, expected);
    await_problem(agent, "spare is skipped");
    let paths = router.paths(WEB[1]);
    assert!(
        paths.contains("local_pref: 250") && paths.contains("(1,1) (65535,65281)"),
        "{paths}"
    );

    // A `Local` Service gets its aggregate and a host route.
    bed.manifest(
        "slices.yaml",
        &bed.slices("local", "[{port: 80}]", &[cluster.pods[0].backend()]),
    );
    router.await_next_hops(&["203.0.113.16/28", "203.0.113.20/32"], &[1]);
    edit_node(bed, 1, |node| node["spec"]["unschedulable"] = true.into());
    wait_for("a lower preference", || {
        router.paths(WEB[1]).contains("local_pref: 0")
    });
    assert!(router.paths("203.0.113.20/32").contains("local_pref: 100"));
    // An aggregate with both kinds of Service follows the `Cluster` ones.
    wait_for("the aggregate", || {
        router.paths(expected[2]).contains("local_pref: 0")
    });
    // Its last backend takes only its own routes along.
    bed.remove_manifest("slices.yaml");
    router.await_next_hops(&["203.0.113.16/28", "2001:db8:7::20/128"], &[]);
    assert_eq!(sessions(agent)[0].announced, expected);
    label(json!({}));
    router.await_next_hops(&expected, &[]);
}

#[test]
fn cordoned_nodes_are_a_last_resort_and_deleted_nodes_withdraw() {
    let hosts = TopologyBuilder::<2>::new();
    let router = Router::bird(&hosts.bed, &hosts.outside, &NODES);
    service(&hosts.bed, "web", 7, "Cluster");
    let setup = AgentSetup {
        more: &format!("{POOL}{}", peer("192.0.2.50", 65001, "")),
        kernel_fallback: "on_exit = 'remove'",
        ..AgentSetup::default()
    };
    let mut cluster = hosts.start([], &setup);
    router.await_next_hops(&WEB, &[1, 2]);
    edit_node(&cluster.bed, 2, |node| {
        node["spec"]["unschedulable"] = true.into();
    });
    router.await_next_hops(&WEB, &[1]);
    // The first Node looks healthy without its session.
    cluster.agents[0].stop();
    router.await_next_hops(&WEB, &[2]);
    cluster.bed.remove_manifest("nodes.yaml");
    router.await_next_hops(&WEB, &[]);
    await_problem(&cluster.agents[1], "no Node object");
}

#[test]
fn a_node_that_is_not_ready_announces_nothing_new() {
    let hosts = TopologyBuilder::<1>::new();
    let router = Router::bird(&hosts.bed, &hosts.outside, &NODES);
    service(&hosts.bed, "web", 7, "Cluster");
    service(&hosts.bed, "old", 8, "Cluster");
    let mut cluster =
        hosts.start_with_keys([], &format!("{POOL}{}", peer("192.0.2.50", 65001, "")));
    let ([agent], bed) = (&mut cluster.agents, &cluster.bed);
    router.await_next_hops(&[WEB[0], "203.0.113.8"], &[1]);
    let lock = lock_table(&agent.namespace);
    wait_for("the node not to be ready", || !agent.status().ready);
    service(bed, "new", 9, "Cluster");
    bed.remove_manifest("old.yaml");
    router.await_next_hops(&["203.0.113.8"], &[]);
    assert_eq!(sessions(agent)[0].announced, WEB);

    agent.kill();
    agent.start();
    await_established(agent);
    assert!(!agent.status().ready);
    assert_eq!(sessions(agent)[0].announced, WEB);
    assert_eq!(router.next_hops(WEB[0]), [1]);

    // The fixture has the prefixes of `web`. They count only in the boot that stored them.
    let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("an ID");
    for (id, expected) in [("another", &[][..]), (boot_id.trim(), &WEB)] {
        agent.kill();
        let text = include_str!("../compat/version-1.bgp").replace("BOOT_ID", id);
        std::fs::write(agent.directory.join(format!("{}.bgp", agent.name)), text).expect("a file");
        agent.start();
        await_established(agent);
        assert_eq!(sessions(agent)[0].announced, expected);
    }
    bed.remove_manifest("web.yaml");
    drop(lock);
    router.await_next_hops(&["203.0.113.9"], &[1]);
    router.await_next_hops(&WEB, &[]);
}

#[test]
fn a_local_backend_attracts_traffic_only_once_it_is_programmed() {
    let hosts = TopologyBuilder::<1>::new();
    let router = Router::bird(&hosts.bed, &hosts.outside, &NODES);
    service(&hosts.bed, "web", 7, "Local");
    service(&hosts.bed, "marker", 8, "Cluster");
    let keys = format!("{POOL}{}", peer("192.0.2.50", 65001, ""));
    let cluster = hosts.start_with_keys([(1, "old"), (1, "new")], &keys);
    let ([agent], bed) = (&cluster.agents, &cluster.bed);
    let slices = |pod: usize| bed.slices("web", "[{port: 80}]", &[cluster.pods[pod].backend()]);
    let ending = r#""conditions":{"ready":false,"serving":true,"terminating":true},"addresses""#;
    bed.manifest("slices.yaml", &slices(0).replace("\"addresses\"", ending));
    let is_last_resort = || router.paths(WEB[0]).contains("65001 65001");
    wait_for("a last resort", is_last_resort);

    let lock = lock_table(&agent.namespace);
    bed.manifest("slices.yaml", &slices(1));
    let backend = format!("{}:80", cluster.pods[1].v4());
    wait_for("the new backend", || {
        let frontends = agent.services().services;
        frontends.iter().any(|it| it.backends.contains(&backend))
    });
    bed.remove_manifest("marker.yaml");
    router.await_next_hops(&["203.0.113.8"], &[]);
    assert!(is_last_resort());
    drop(lock);
    wait_for("a preferred route", || !is_last_resort());
}

/// The node's own BIRD has port 179, and a session with the same router.
#[test]
fn multihop_works_beside_another_speaker() {
    let mut hosts = TopologyBuilder::<1>::new();
    let far = hosts.bed.client_behind_small_mtu(&hosts.outside);
    let neighbors = [1, 11].map(|n| format!("192.0.2.{n} as 65001; multihop"));
    let router = Router::bird(&hosts.bed, &far, &neighbors);
    service(&hosts.bed, "web", 7, "Cluster");
    let keys = peer(
        "198.51.100.2",
        65001,
        "source_address = '192.0.2.11'\nebgp_multihop = false",
    );
    let cluster = hosts.start_with_keys([], &format!("{POOL}{keys}"));
    let [agent] = &cluster.agents;
    let text = "router id 192.0.2.1; protocol device {}\n\
        protocol static { ipv4; route 198.18.0.0/24 blackhole; }\n\
        protocol bgp { local 192.0.2.1 as 65001; neighbor 198.51.100.2 as 65000; multihop; \
        connect delay time 1; ipv4 { import none; export all; }; }\n";
    let _other = Router::start(Daemon::Bird, &cluster.bed, &agent.namespace, text);
    await_problem(agent, "cannot use the `source_address` 192.0.2.11");
    agent.namespace.run("ip address add 192.0.2.11/24 dev eth0");
    await_problem(agent, "without `ebgp_multihop`");
    agent.reload(|it| it.replace("multihop = false", "multihop = true"));
    await_established(agent);
    wait_for("the routes of both speakers", || {
        router.paths(WEB[0]).contains("next_hop: 192.0.2.11\n")
            && router
                .paths("198.18.0.0/24")
                .contains("next_hop: 192.0.2.1\n")
    });
}
