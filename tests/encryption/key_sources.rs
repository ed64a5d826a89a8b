//! Checks which key counts if a node's annotation and its gossip disagree, and who keeps a shared
//! key.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use super::rig::{fast_path, install_key, key, table};
use crate::common::{AgentSetup, CLUSTER, TestAgent, Testbed, VtepAnnotation, wait_for};

#[test]
fn gossip_cannot_replace_the_key_in_an_annotation() {
    let mut bed = Testbed::new();
    let nodes = [1, 2].map(|n| bed.node(n, 1));
    let [own, other] = [1, 2].map(|n| bed.dual_stack_node(n, VtepAnnotation::Viaduct));
    let field = format!("\"wireguard_key\":\"{}\",\"mac\"", key(9).public_key());
    bed.manifest("own.yaml", &own);
    bed.manifest("other.yaml", &other);
    let agents = nodes.each_ref().map(|node| {
        install_key(&bed, node.n);
        let kubernetes = format!(
            "[kubernetes]\nmanifests = '{}'\n",
            bed.manifests().display()
        );
        let setup = AgentSetup {
            more: &(bed.gossip(1, CLUSTER) + &kubernetes + &table(&bed, "")),
            ..fast_path()
        };
        bed.agent_with(node, &[], &[], &setup)
    });
    let await_key = |n: u8| {
        wait_for(&format!("key {n} for a live peer"), || {
            let peers = agents[0].peers().peers;
            let mut keys = peers.into_iter().filter_map(|it| it.encryption?.public_key);
            agents[0].peer_state(&agents[1].name) == "answers"
                && keys.any(|it| it == key(n).public_key().to_string())
        });
    };
    await_key(2);
    bed.manifest("other.yaml", &other.replace("\"mac\"", &field));
    await_key(9);
}

/// Returns the names of the nodes for which `agent` uses key N.
fn holders(agent: &TestAgent, n: u8) -> Vec<String> {
    let wanted = Some(key(n).public_key().to_string());
    let mut peers = agent.peers().peers;
    peers.retain(|it| {
        it.encryption
            .as_ref()
            .is_some_and(|it| it.public_key == wanted)
    });
    peers.into_iter().map(|it| it.node).collect()
}

#[test]
fn a_new_node_with_a_copied_key_is_not_ready() {
    for (copier, holder) in [(1, 2), (2, 1)] {
        let mut bed = Testbed::new();
        let nodes = [1, 2].map(|n| bed.node(n, 1));
        let start = |n: u8| {
            let setup = AgentSetup {
                more: &(bed.gossip(holder, CLUSTER) + &table(&bed, "")),
                ..fast_path()
            };
            bed.agent_with(&nodes[usize::from(n) - 1], &[], &[], &setup)
        };
        install_key(&bed, holder);
        let first = start(holder);
        // Claims have the resolution of a second.
        sleep(Duration::from_secs(1));
        let file = |n| (bed.directory.path()).join(format!("{}.wireguard", bed.node_name(n)));
        fs::copy(file(holder), file(copier)).expect("copied");
        let second = start(copier);
        let lost = "had this node's key first";
        wait_for("the copier to be unready", || {
            second.problems_text().contains(lost) && !second.status().ready
        });
        first.await_routes(&[copier]);
        assert!(first.status().ready, "{}", first.problems_text());
        second.assert_command("encryption rotate");
        wait_for("the copier to be ready", || second.status().ready);
    }
}

/// The observer starts last, so it has no memory of either key.
#[test]
fn a_copied_key_takes_nothing_by_gossip() {
    for (copier, holder) in [(1, 2), (2, 1)] {
        let mut bed = Testbed::new();
        let nodes = [1, 2, 3].map(|n| bed.node(n, 1));
        let start = |n: u8| {
            install_key(&bed, n);
            let setup = AgentSetup {
                more: &(bed.gossip(holder, CLUSTER) + &table(&bed, "")),
                ..fast_path()
            };
            bed.agent_with(&nodes[usize::from(n) - 1], &[], &[], &setup)
        };
        let mut agents = [1, 2].map(start);
        let agent = &mut agents[usize::from(copier) - 1];
        agent.await_routes(&[holder]);
        let file = |n| (bed.directory.path()).join(format!("{}.wireguard", bed.node_name(n)));
        fs::copy(file(holder), file(copier)).expect("copied");
        agent.stop();
        agent.start();
        wait_for("the copier to report the conflict", || {
            agent.problems_text().contains("the same key as this node")
        });
        wait_for("only the copier to be unready", || {
            let is_ready = |n: u8| agents[usize::from(n) - 1].status().ready;
            [copier, holder].map(is_ready) == [false, true]
        });
        let mut observer = start(3);
        for restarts in [false, true] {
            if restarts {
                observer.stop();
                observer.start();
            }
            observer.await_routes(&[1, 2]);
            wait_for("the key to stay with its holder", || {
                holders(&observer, holder) == [bed.node_name(holder)]
            });
            let problems = observer.problems_text();
            assert!(!problems.contains("the same key"), "{problems}");
        }
    }
}

#[test]
fn a_key_copied_into_an_annotation_takes_nothing_after_a_restart() {
    for (copier, holder) in [(2, 3), (3, 2)] {
        let mut bed = Testbed::new();
        let node = bed.node(1, 1);
        let annotate = |n: u8, number: u8| {
            let field = format!("\"wireguard_key\":\"{}\",\"mac\"", key(number).public_key());
            let object = bed.dual_stack_node(n, VtepAnnotation::Viaduct);
            bed.manifest(&format!("{n}.yaml"), &object.replace("\"mac\"", &field));
        };
        for n in 1..=3 {
            annotate(n, n);
        }
        install_key(&bed, 1);
        let kubernetes = format!(
            "[kubernetes]\nmanifests = '{}'\n",
            bed.manifests().display()
        );
        let setup = AgentSetup {
            more: &(kubernetes + &table(&bed, "")),
            ..fast_path()
        };
        let mut observer = bed.agent_with(&node, &[], &[], &setup);
        let name = bed.node_name(holder);
        wait_for("the holder's key", || {
            !holders(&observer, holder).is_empty()
        });
        annotate(copier, holder);
        for restarts in [false, true] {
            if restarts {
                observer.stop();
                observer.start();
            }
            wait_for("the copy to be refused", || {
                (observer.problems_text()).contains(&format!("the same key as {name}"))
            });
            assert_eq!(holders(&observer, holder), [&*name]);
        }
    }
}

#[test]
fn a_new_node_refuses_the_key_that_the_witnesses_refuse() {
    for (copier, holder) in [(2, 3), (3, 2)] {
        let mut bed = Testbed::new();
        let node = bed.node(1, 1);
        let shared = key(holder).public_key();
        let refusals = format!(
            "annotations:\n    viaduct/refusals: \"version 1\\n{} {shared}\"\n",
            bed.node_name(copier)
        );
        let ready = "status:\n  conditions: [{type: NetworkUnavailable, status: 'False'}]\n";
        let field = format!("\"wireguard_key\":\"{shared}\",\"mac\"");
        for n in 1..=3 {
            let mut object = bed.dual_stack_node(n, VtepAnnotation::Viaduct);
            if n != 1 {
                object = object.replace("\"mac\"", &field);
            }
            if n == holder {
                object = object
                    .replace("annotations:\n", &refusals)
                    .replace("status:\n", ready);
            }
            bed.manifest(&format!("{n}.yaml"), &object);
        }
        install_key(&bed, 1);
        let kubernetes = format!(
            "[kubernetes]\nmanifests = '{}'\n",
            bed.manifests().display()
        );
        let setup = AgentSetup {
            more: &(kubernetes + &table(&bed, "")),
            ..fast_path()
        };
        let observer = bed.agent_with(&node, &[], &[], &setup);
        wait_for("the key to stay with its holder", || {
            holders(&observer, holder) == [bed.node_name(holder)]
        });
    }
}
