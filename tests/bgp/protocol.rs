//! Routers with less common settings and links.

use super::rig::{POOL, WEB, await_established, await_problem, peer, service};
use super::routers::Router;
use crate::common::{TopologyBuilder, wait_for};

#[test]
fn a_hung_agent_keeps_its_routes_and_a_cease_removes_them() {
    let hosts = TopologyBuilder::<1>::new();
    // With this setting, FRR sends and accepts only the OPENs of RFC 9072.
    let settings = ["extended-optional-parameters"];
    let router = Router::frr(&hosts.bed, &hosts.outside, "192.0.2.1", &settings);
    service(&hosts.bed, "web", 7, "Cluster");
    let peer = peer("192.0.2.50", 65001, "hold_time_s = 6");
    let cluster = hosts.start_with_keys([], &format!("{POOL}{peer}"));
    let [agent] = &cluster.agents;
    router.await_next_hops(&WEB, &[1]);
    let is_stale = || router.paths(WEB[0]).contains("stale");
    agent.signal("-STOP");
    wait_for("the hold time", || {
        is_stale() || router.next_hops(WEB[0]).is_empty()
    });
    let next_hops = WEB.map(|it| router.next_hops(it));
    agent.signal("-CONT");
    assert_eq!(next_hops, [[1]; 2]);
    wait_for("the next session", || !is_stale());
    await_established(agent);
    agent.reload(|it| it.replace(&peer, ""));
    router.await_next_hops(&WEB, &[]);
}

#[test]
fn next_hops_are_on_the_routers_link() {
    let mut hosts = TopologyBuilder::<1>::new();
    let front = hosts.bed.namespace("front");
    service(&hosts.bed, "web", 7, "Cluster");
    let cluster = hosts.start_with_keys([], &format!("{POOL}{}", peer("198.18.0.50", 65001, "")));
    let [agent] = &cluster.agents;
    agent.namespace.ip(&[
        &format!("link add eth1 up type veth peer eth0 netns {}", front.name),
        "address add 198.18.0.1/24 dev eth1",
    ]);
    front.ip(&[
        "link set eth0 up",
        "address add 198.18.0.50/24 dev eth0",
        "address add fd00:18::50/64 dev eth0 nodad",
    ]);
    let router = Router::bird(&cluster.bed, &front, &["198.18.0.1 as 65001"]);
    await_problem(agent, "may reject 2001:db8:7::7/128: eth1 has no address");
    agent.namespace.ip(&[
        "address add fd00:18::1/64 dev eth1 nodad",
        "address add fd00:18::2/64 dev eth1 nodad",
    ]);
    for (prefix, next_hop) in WEB.into_iter().zip(["via 198.18.0.1 ", "via fd00:18::1 "]) {
        wait_for(next_hop, || router.paths(prefix).contains(next_hop));
    }
    assert!(!agent.problems_text().contains("may reject"));

    // The session outlives the underlay, so only the node can withdraw the routes.
    let [node] = &cluster.nodes;
    for (state, is_routed) in [("down", false), ("up", true)] {
        node.switch
            .run(&format!("ip link set {} {state}", node.switch_port));
        wait_for(state, || {
            WEB.map(|it| router.paths(it).contains("via ")) == [is_routed; 2]
        });
    }
}
