//! When a node attracts an IP's traffic, by BGP, at layer 2 and in `route_table`.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};

use super::rig::{POOL, WEB, await_established, edit_node, peer, service};
use super::routers::Router;
use crate::common::{AgentSetup, CLUSTER, Pod, TestAgent, TopologyBuilder, wait_for};

const NODES: [&str; 2] = ["192.0.2.1 as 65001", "192.0.2.2 as 65001"];

fn all_channels() -> String {
    POOL.replace("layer2 = false", "route_table = 118") + &peer("192.0.2.50", 65001, "")
}

fn ip(prefix: &str) -> &str {
    prefix.split_once('/').expect("a prefix").0
}

fn exports(agent: &TestAgent, prefix: &str) -> bool {
    let routes = agent.namespace.run("ip route show table all");
    routes.contains(&format!("blackhole {} ", ip(prefix)))
}

fn answers(agent: &TestAgent, prefix: &str) -> bool {
    let all = agent.status().load_balancer.expect("it is on").announced;
    all.iter().any(|it| it.to_string() == ip(prefix))
}

/// Waits until only node `n` attracts `prefixes` by BGP and `route_table`, and it answers for them.
fn await_only(router: &Router, agents: &[TestAgent; 2], prefixes: &[&str], n: u8) {
    router.await_next_hops(prefixes, &[n]);
    let [node, other] = [n - 1, 2 - n].map(|it| &agents[usize::from(it)]);
    for prefix in prefixes {
        wait_for(&format!("{prefix} on node {n}"), || {
            answers(node, prefix) && exports(node, prefix) && !exports(other, prefix)
        });
    }
}

fn await_status(agent: &TestAgent, text: &str) {
    wait_for(text, || agent.command("status").1.contains(text));
}

#[test]
fn all_channels_follow_backends_and_cordons() {
    let hosts = TopologyBuilder::<2>::new();
    let router = Router::bird(&hosts.bed, &hosts.outside, &NODES);
    service(&hosts.bed, "web", 7, "Local");
    let cluster = hosts.start_with_keys([(1, "one"), (2, "two")], &all_channels());
    let (agents, bed) = (&cluster.agents, &cluster.bed);
    let [one, two] = cluster.pods.each_ref().map(Pod::backend);
    let both = bed.slices("web", "[{port: 80}]", &[one.clone(), two.clone()]);
    let set = |changes: &[(&String, &Value)]| {
        let text = changes.iter().fold(both.clone(), |text, (ip, conditions)| {
            let list = format!("[\"{ip}\"]");
            text.replace(&list, &format!("{list},\"conditions\":{conditions}"))
        });
        bed.manifest("slices.yaml", &text);
    };
    let ending = json!({"ready": false, "serving": true, "terminating": true});
    let failed = json!({"ready": false, "serving": false});

    set(&[(&one.0[0], &ending), (&two.0[1], &failed)]);
    await_only(&router, agents, &WEB[..1], 2);
    await_only(&router, agents, &WEB[1..], 1);
    await_status(
        &agents[0],
        "last resort (the local backends are terminating): 203.0.113.7",
    );
    await_status(
        &agents[1],
        "not announced (no local backend in this IP family): 2001:",
    );
    set(&[(&one.0[0], &ending), (&two.0[0], &failed)]);
    await_only(&router, agents, &WEB[..1], 1);

    set(&[]);
    edit_node(bed, 1, |it| it["spec"]["unschedulable"] = true.into());
    for agent in agents {
        agent.reload(|it| it.replace("route_table", "on_cordon = 'move'\nroute_table"));
    }
    await_only(&router, agents, &WEB, 2);
    service(bed, "other", 8, "Cluster");
    await_only(&router, agents, &["203.0.113.8/32"], 2);
    agents[0].reload(|it| it.replace("'move'", "'keep'"));
    router.await_next_hops(&[WEB[0], "203.0.113.8/32"], &[1, 2]);
}

#[test]
fn a_shutdown_hands_over_and_a_restart_does_not() {
    let hosts = TopologyBuilder::<2>::new();
    let router = Router::bird(&hosts.bed, &hosts.outside, &NODES);
    service(&hosts.bed, "web", 7, "Local");
    let directory = hosts.bed.directory.path().to_owned();
    let set_host_state = |state: &str| {
        let file = directory.join("systemctl");
        fs::write(&file, format!("#!/bin/sh\necho {state}\n")).expect("a script");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).expect("its mode");
    };
    set_host_state("running");
    let path = format!(
        "{}:{}",
        directory.display(),
        std::env::var("PATH").expect("a PATH")
    );
    let setup = AgentSetup {
        more: &all_channels(),
        environment: &[("PATH", &path), ("NOTIFY_SOCKET", "@unused")],
        ..AgentSetup::default()
    };
    let mut cluster = hosts.start([(1, "one"), (2, "two")], &setup);
    let (agents, bed) = (&mut cluster.agents, &cluster.bed);
    let backends = cluster.pods.each_ref().map(Pod::backend);
    bed.manifest("slices.yaml", &bed.slices("web", "[{port: 80}]", &backends));
    let await_both = |agents: &[TestAgent; 2]| {
        router.await_next_hops(&WEB, &[1, 2]);
        wait_for("one announcing node", || {
            WEB.iter().all(|ip| {
                agents.iter().all(|it| exports(it, ip))
                    && answers(&agents[0], ip) != answers(&agents[1], ip)
            })
        });
    };
    await_both(agents);
    let elected = u8::from(answers(&agents[1], WEB[0]));
    let (index, other) = (usize::from(elected), 2 - elected);
    let has_route = || {
        router
            .paths(WEB[0])
            .contains(&format!("192.0.2.{}", index + 1))
    };

    let stop_in_place = |agents: &mut [TestAgent; 2]| {
        agents[index].stop();
        assert_eq!(router.next_hops(WEB[0]), [1, 2]);
        assert!(exports(&agents[index], WEB[0]) && !answers(&agents[1 - index], WEB[0]));
    };
    stop_in_place(agents);

    // Neither a rolling update nor `systemctl restart` moves a cordoned node's traffic.
    edit_node(bed, index + 1, |it| {
        it["spec"]["unschedulable"] = true.into();
    });
    for (state, deletion) in [
        ("running", ", deletionTimestamp: '2026-01-01T00:00:00Z'"),
        ("7 viaduct.service restart running", ""),
    ] {
        set_host_state(state);
        let pod = format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: agent, namespace: viaduct, \
             labels: {{app.kubernetes.io/name: viaduct}}{deletion}}}\n\
             spec: {{nodeName: {}, hostNetwork: true}}\n",
            agents[index].name
        );
        bed.manifest("agent.yaml", &pod);
        agents[index].start();
        await_established(&agents[index]);
        await_both(agents);
        stop_in_place(agents);
    }

    // After any other stop, it stays a last resort, unless its host is known to stop.
    for state in ["running", "stopping"] {
        set_host_state(state);
        agents[index].start();
        await_established(&agents[index]);
        await_both(agents);
        agents[index].stop();
        await_only(&router, agents, &WEB, other);
        wait_for(state, || has_route() == (state == "running"));
    }

    set_host_state("running");
    agents[index].start();
    await_both(agents);
    edit_node(bed, index + 1, |it| {
        let ready = json!({"type": "Ready", "status": "False", "message": "node is shutting down"});
        it["status"]["conditions"] = json!([ready]);
    });
    await_only(&router, agents, &WEB, other);
    agents[index].stop();
    wait_for("the route to be withdrawn", || !has_route());
}

#[test]
fn a_node_that_has_left_attracts_nothing() {
    let hosts = TopologyBuilder::<2>::new();
    let router = Router::bird(&hosts.bed, &hosts.outside, &NODES);
    service(&hosts.bed, "web", 7, "Cluster");
    let keys = all_channels() + &hosts.bed.gossip(1, CLUSTER);
    let cluster = hosts.start_with_keys([], &keys);
    let agents = &cluster.agents;
    for (leaving, staying) in [(&agents[0], 2), (&agents[1], 1)] {
        router.await_next_hops(&WEB, &[1, 2]);
        leaving.assert_command("leave");
        await_only(&router, agents, &WEB, staying);
        await_status(leaving, "not announced (this node has left the cluster)");
        assert!(WEB.iter().all(|ip| !answers(leaving, ip)));
        leaving.assert_command("join");
    }
}

#[test]
fn a_handover_skips_drained_nodes() {
    let hosts = TopologyBuilder::<3>::new();
    for n in 1..=8 {
        service(&hosts.bed, &format!("web-{n}"), n, "Cluster");
    }
    let mut cluster = hosts.start_with_keys([], &POOL.replace("layer2 = false", ""));
    for n in [1, 2] {
        edit_node(&cluster.bed, n, |it| {
            it["spec"]["unschedulable"] = true.into();
        });
    }
    // An agent that has this Service has seen the cordons.
    service(&cluster.bed, "last", 9, "Cluster");
    let balancer = |agent: &TestAgent| agent.status().load_balancer.expect("it is on");
    wait_for("the cordons", || {
        cluster.agents.iter().all(|it| balancer(it).services == 9)
    });
    let [first, second, third] = &mut cluster.agents;
    first.stop();
    second.stop();
    wait_for("all IPs on the third node", || {
        balancer(third).announced.len() == 18
    });
}

#[test]
fn a_node_without_carrier_withdraws() {
    let hosts = TopologyBuilder::<1>::new();
    service(&hosts.bed, "web", 7, "Cluster");
    let cluster = hosts.start_with_keys([], &all_channels());
    let ([agent], [node]) = (&cluster.agents, &cluster.nodes);
    wait_for("the route", || exports(agent, WEB[0]));
    node.switch
        .run(&format!("ip link set {} down", node.switch_port));
    await_status(agent, "not announced (the underlay is down)");
    assert!(!exports(agent, WEB[0]));
    node.switch
        .run(&format!("ip link set {} up", node.switch_port));
    wait_for("the route to return", || exports(agent, WEB[0]));
}
