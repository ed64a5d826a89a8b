//! Checks which key counts if a node's annotation and its gossip disagree.

use super::rig::{fast_path, install_key, key, table};
use crate::common::{AgentSetup, CLUSTER, Testbed, VtepAnnotation, wait_for};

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
