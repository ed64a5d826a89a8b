//! Tests of prefix claims in gossip: many prefixes, moved pods and conflicting claims.

use std::fs;
use std::time::Duration;

use serde_json::json;

use crate::common::Transport::Udp;
use crate::common::{
    AgentSetup, CLUSTER, Container, Runtime, TestAgent, Testbed, pod_prefixes, socket_address,
    wait_for,
};

#[test]
fn many_prefixes_are_announced_in_parts() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let first = bed.gossiping_agent(&nodes[0], &[], 1);
    let mut second = bed.gossiping_agent(&nodes[1], &[], 1);
    first.await_routes(&[2]);
    second.stop();
    let file = second.file.clone();
    let text = fs::read_to_string(&file).expect("its configuration");
    let more = (0..400).map(|n| format!("\"10.244.{}.{}/30\", ", 128 + n / 64, n % 64 * 4));
    let more = more.collect::<Vec<_>>().concat();
    let many = text.replace("pod_prefixes = [", &format!("pod_prefixes = [{more}"));
    fs::write(&file, many).expect("written");
    second.start();
    wait_for("all of its prefixes", || {
        first.resolved_prefixes().len() == 402
    });
    let peers = first.peers().peers;
    let peer = peers.iter().find(|peer| peer.node == second.name);
    assert_eq!(peer.expect("the peer").prefixes.len(), 402);
    // The node restarts with its original prefixes, which replace the long list.
    second.kill();
    fs::write(&file, text).expect("written");
    second.start();
    first.await_routes(&[2]);
}

#[test]
fn moved_pod_is_reachable_on_its_new_node() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let pods = [0, 1, 2].map(|n: usize| bed.pod(&nodes[n], "web", 2));
    let mover = bed.pod(&nodes[0], "mov", 9);
    let first = bed.gossiping_agent(&nodes[0], &[&pods[0], &mover], 1);
    let others = [1, 2].map(|n: usize| bed.gossiping_agent(&nodes[n], &[&pods[n]], 1));
    first.await_routes(&[2, 3]);
    others[0].await_routes(&[1, 3]);
    others[1].await_routes(&[1, 2]);
    let reached = |by: &str| {
        for pod in &pods {
            for address in [mover.v4(), mover.v6()] {
                // Each node applies a move in its own time.
                pod.namespace.await_ping(&address);
                let replies = pod.namespace.ping(&address, 5, 56);
                assert_eq!(replies, 5, "{by}: {address} from {}", pod.v4());
            }
            assert_eq!(
                mover.namespace.ping(&pod.v4(), 5, 56),
                5,
                "{by}: to {}",
                pod.v4()
            );
        }
    };
    reached("at home");

    nodes[0].namespace.run("ip link del veth-mov");
    mover.plug(&nodes[1]);
    let add = format!(
        "pod add --interface veth-mov --moved --address {} --address {}",
        mover.v4(),
        mover.v6()
    );
    let (succeeded, output) = others[0].command(&add.replace("--moved ", ""));
    assert!(!succeeded && output.contains("`moved = true`"), "{output}");
    let (succeeded, output) = others[0].command(&add);
    assert!(
        !succeeded && output.contains("which has not delegated"),
        "{output}"
    );
    // The configuration file is not refused, but all nodes ignore the claim.
    let claim = format!(
        "[[pods]]\nnetwork = \"default\"\ninterface = \"veth-mov\"\nmoved = true\naddresses = [\"{}\", \"{}\"]\n",
        mover.v4(),
        mover.v6()
    );
    others[0].reload(|text| text + &claim);
    let query = format!("routes {}", mover.v4());
    let is_claimed = || {
        let (_, output) = others[1].command(&query);
        output.contains("which has not delegated")
    };
    wait_for("its claim to be received", is_claimed);
    others[0].reload(|text| text.replace(&claim, ""));
    wait_for("its claim to be withdrawn", || !is_claimed());
    let pod = format!(
        "[[pods]]\nnetwork = \"default\"\ninterface = \"veth-mov\"\naddresses = [\"{}\", \"{}\"]\n",
        mover.v4(),
        mover.v6()
    );
    let singles = [format!("{}/32", mover.v4()), format!("{}/128", mover.v6())];
    let delegations = singles.each_ref().map(|prefix| {
        format!(
            "[[delegations]]\nprefix = \"{prefix}\"\nnode = \"{}\"\n",
            others[0].name
        )
    });
    let delegations = delegations.concat();
    first.reload(|text| {
        assert!(text.contains(&pod), "{text}");
        text.replace(&pod, "") + &delegations
    });
    wait_for("the delegation to arrive", || others[0].command(&add).0);
    for agent in [&first, &others[1]] {
        wait_for("the routes to the pod's new node", || {
            singles
                .iter()
                .all(|prefix| agent.resolved_prefixes().contains(prefix))
        });
    }
    reached("moved");

    // Move the pod back.
    nodes[1].namespace.run("ip link del veth-mov");
    others[0].assert_command("pod del veth-mov");
    mover.plug(&nodes[0]);
    first.reload(|text| text.replace(&delegations, &pod));
    others[1].await_routes(&[1, 2]);
    first.await_routes(&[2, 3]);
    reached("back");
}

#[test]
fn a_moved_pod_has_its_address_only_while_it_is_delegated() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let (client, mover) = (bed.pod(&nodes[1], "web", 2), bed.pod(&nodes[0], "mov", 9));
    nodes[0].namespace.run("ip link del veth-mov");
    mover.plug(&nodes[1]);
    let inside = bed.namespace("holder");
    let home = bed.gossiping_agent(&nodes[0], &[], 1);
    let mut new = bed.gossiping_agent(&nodes[1], &[&client], 1);
    new.await_routes(&[1]);
    let (address, holder) = (mover.v4(), Container::new(&inside));
    let runtime = Runtime::new(&home).with(json!({ "runtimeConfig": { "ips": [address] } }));
    runtime.add(&holder);
    let _servers = [
        inside.serve("holder", &[80]),
        mover.namespace.serve("mover", &[80]),
    ];
    let check = |agent: &mut TestAgent, expected: &str| {
        for restarts in [false, true] {
            if restarts {
                agent.kill();
                agent.start();
            }
            wait_for(&format!("the status to agree with {expected}"), || {
                let text = agent.problems_text();
                let is_refused =
                    text.contains("10.244.1.9 of pod") && text.contains("not delegated");
                is_refused == (expected == "holder")
            });
            wait_for(&format!("{expected} to respond"), || {
                let flow = client.namespace.flow(Udp, socket_address(&address, 80), 0);
                flow.expect("a route").responder().as_deref() == Some(expected)
            });
        }
    };
    let claim =
        format!("[[pods]]\ninterface = 'veth-mov'\nmoved = true\naddresses = ['{address}']\n");
    new.reload(|text| text + &claim);
    check(&mut new, "holder");

    runtime.del(&holder);
    let delegation = format!(
        "[[delegations]]\nprefix = '{address}/32'\nnode = '{}'\n",
        new.name
    );
    home.reload(|text| text + &delegation);
    check(&mut new, "mover");

    home.reload(|text| text.replace(&delegation, ""));
    runtime.add(&holder);
    check(&mut new, "holder");
}

/// When two nodes claim the same prefix, all nodes route it to the node that claimed it first. Both
/// claiming nodes log the conflict.
#[test]
fn earlier_claim_wins_prefix_conflict() {
    let mut bed = Testbed::new();
    let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
    let start = |n: usize, more: &str| {
        // The first claimant is the seed. After 10 seconds without its seed, a new claim would yield.
        let gossip = bed.gossip(2, CLUSTER);
        let network = if more.is_empty() {
            String::new()
        } else {
            more.to_owned()
        };
        let setup = AgentSetup {
            more: &gossip,
            ..AgentSetup::default()
        };
        let mut agent = bed.agent_with(&nodes[n], &[], &[], &setup);
        if !network.is_empty() {
            agent.stop();
            let file = agent.file.clone();
            let text = fs::read_to_string(&file).expect("its configuration");
            let text = text.replace("pod_prefixes = [", &format!("pod_prefixes = [{network}, "));
            fs::write(&file, text).expect("written");
            agent.start();
        }
        agent
    };
    // The node whose name sorts first makes the later claim.
    let second = start(1, "\"10.244.77.0/24\"");
    std::thread::sleep(Duration::from_secs(2));
    let first = start(0, "\"10.244.77.0/25\"");
    let third = start(2, "");
    wait_for("the first claim", || {
        third
            .resolved_prefixes()
            .contains(&"10.244.77.0/24".to_owned())
            && third.command("routes 10.244.77.7").1.contains("precedence")
    });
    assert!(
        !third
            .resolved_prefixes()
            .contains(&"10.244.77.0/25".to_owned())
    );
    wait_for("the later node to log the conflict", || {
        first.log().contains("first, so other nodes route it to")
    });
    wait_for("the earlier node to log the conflict", || {
        second.log().contains("overlaps it and takes precedence")
    });
    for (agent, count) in [(&first, 2), (&second, 1), (&third, 1)] {
        assert_eq!(agent.status().rejected, count, "{}", agent.name);
    }
    // The outcome is stable: routes do not flap, and log messages do not repeat.
    let all = [&first, &second, &third];
    // The snapshot needs every node's routes to both of its peers.
    for (agent, peers) in all.into_iter().zip([[2, 3], [1, 3], [1, 2]]) {
        let prefixes = peers.map(pod_prefixes).concat();
        wait_for("routes to both peers", || {
            let routes = agent.resolved_prefixes();
            prefixes.iter().all(|prefix| routes.contains(prefix))
        });
    }
    let log_counts = || all.map(|agent| agent.log().matches("10.244.77.0").count());
    std::thread::sleep(Duration::from_secs(2));
    let (snapshot, before) = (all.map(TestAgent::resolved_prefixes), log_counts());
    for _ in 0..25 {
        std::thread::sleep(Duration::from_millis(200));
        assert_eq!(all.map(TestAgent::resolved_prefixes), snapshot);
    }
    assert_eq!(log_counts(), before);
}
