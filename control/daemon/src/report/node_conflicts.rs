//! Reports that the Node objects leave this node's name, VTEP address or VTEP MAC to another machine.
//! Other nodes then do not route here, so this node is not ready.

use viaduct_config::{Mac, derive_vtep_mac};
use viaduct_model::{Node, Objects, VTEP_ANNOTATION};

use super::ReportView;
use crate::problem::{NodeProblem, Subject};

pub(super) fn problem(view: &ReportView<'_>) -> Option<NodeProblem> {
    let nodes = &view.state.cluster.as_ref()?.cluster.nodes;
    // With gossip, the records decide about addresses and MACs.
    let by_objects = view.config().gossip.is_none().then_some(nodes);
    let (text, fix) = lost_name(view)
        .or_else(|| lost_address(view, by_objects?))
        .or_else(|| lost_mac(view, by_objects?))?;
    let text = format!("{text}, so other nodes do not route here");
    Some(NodeProblem::serious(Subject::Kubernetes, text, Some(fix)))
}

fn lost_name(view: &ReportView<'_>) -> Option<(String, String)> {
    let (name, vtep) = (&view.config().node.name, view.state.merged.other_machine?);
    let text = format!(
        "the Node {name} belongs to the machine at {vtep}: this host has none of its addresses"
    );
    let fix = format!(
        "give this host a name of its own; if it replaces that machine, correct the Node's \
         InternalIP, or delete its annotation {VTEP_ANNOTATION}"
    );
    Some((text, fix))
}

/// A ready Node keeps a shared address, or else the first holder.
fn lost_address(view: &ReportView<'_>, nodes: &Objects<String, Node>) -> Option<(String, String)> {
    let me = &view.config().node.name;
    let rank = |node: &Node| {
        (
            node.ready == Some(false),
            node.has_copied_address,
            node.created,
        )
    };
    let own = (rank(nodes.get(me)?), me);
    let address = view.agent.underlay_addresses.first()?;
    let (holder, _) = nodes.iter().find(|(name, node)| {
        let has_address = (node.vtep.as_ref()).is_some_and(|it| it.addresses.contains(address));
        has_address && (rank(node), *name) < own
    })?;
    let fix = format!("give this host another address; if {holder} is gone, delete its Node");
    Some((
        format!("node {holder} had the address {address} first"),
        fix,
    ))
}

/// No node can take the default MAC, which derives from the name.
fn lost_mac(view: &ReportView<'_>, nodes: &Objects<String, Node>) -> Option<(String, String)> {
    let (me, network) = (&view.config().node.name, view.config().networks.first()?);
    let is_ipv4 = view.agent.underlay_addresses.first()?.is_ipv4();
    let used = |v4: Mac, v6: Mac| if is_ipv4 { v4 } else { v6 };
    let mac = used(network.vtep_mac, network.vtep_mac6);
    let (holder, _) = nodes.iter().find(|(name, node)| {
        let vtep = node.vtep.as_ref().filter(|it| it.vni == network.vni);
        let has_mac = vtep.is_some_and(|it| used(Mac(it.mac), Mac(it.mac6)) == mac);
        has_mac && !node.has_copied_mac && *name != me
    })?;
    let fix = "give this node another `vtep_mac` in [[networks]]".to_owned();
    (mac != derive_vtep_mac(me, network.vni))
        .then(|| (format!("node {holder} had the VTEP MAC {mac} first"), fix))
}
