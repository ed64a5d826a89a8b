//! Tests that a pod's memif entry stays stable, because a change disconnects its client.

use viaduct_config::RateConfig;

use super::*;
use crate::options::InterfaceOptions;

/// Applies `ports`, and returns the ID and ifindex of each pod with memif.
fn apply(node: &mut ReconcilerFixture, interfaces: &[InterfaceOptions]) -> Vec<(InterfaceId, u32)> {
    let reconciler = &mut node.reconciler;
    (reconciler.reconfigure(interfaces.to_vec(), options().routes, node.now)).unwrap();
    let pods = reconciler.interfaces.memif_pods();
    pods.iter().map(|it| (it.id, it.veth.ifindex)).collect()
}

#[test]
fn the_entry_outlasts_a_new_limit_but_not_its_pod() {
    let (mut node, mut interfaces) = (start(), options().interfaces);
    interfaces[1].endpoint.memif_ports = Some("udp:2152".parse().unwrap());
    assert_eq!(apply(&mut node, &interfaces), [(InterfaceId(2), 12)]);
    assert!(node.log.take().is_empty(), "the pod stays attached");
    // The lower ID becomes free while the pod is attached again.
    interfaces[1].endpoint.egress = Some(RateConfig::new(1_000_000, None));
    assert_eq!(apply(&mut node, &interfaces[1..]), [(InterfaceId(2), 12)]);
    interfaces[1].endpoint.name = "other".to_owned();
    assert_eq!(apply(&mut node, &interfaces), []);
}
