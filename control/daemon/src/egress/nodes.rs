//! The other nodes, as the election needs them: their tunnels, their liveness and their claims.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use viaduct_gossip::GossipNodes;
use viaduct_model::{Cluster, Node, Objects};
use viaduct_reconciler::egress::TunnelEnd;

use super::claims::Claims;
use super::slots::SlotId;
use crate::state::merge::MergeResult;

/// Returns the tunnels by node name. A static route gets its name from the Node with its VTEP.
pub(super) fn tunnels(
    merged: &MergeResult,
    nodes: &Objects<String, Node>,
    me: &str,
) -> BTreeMap<String, TunnelEnd> {
    let owners = (nodes.iter()).flat_map(|(name, it)| it.ips().all().map(move |ip| (ip, name)));
    let owners: BTreeMap<_, _> = owners.collect();
    let mut all = BTreeMap::new();
    for (route, origin) in merged.wanted.routes.iter().zip(&merged.wanted.origins) {
        let name = origin.node.as_ref().or(owners.get(&route.vtep).copied());
        if let Some(name) = name.filter(|it| route.network == 0 && *it != me)
            && let Some(prefix) = route.prefixes.first()
        {
            let (vtep, overlay) = (route.vtep, prefix.network());
            all.entry(name.clone())
                .or_insert(TunnelEnd { vtep, overlay });
        }
    }
    all
}

/// Returns the egress IPs that live nodes advertise as theirs, and those of this node's `own` claims.
pub(crate) fn held_ips(
    own: &Claims,
    gossip: Option<&GossipNodes>,
    cluster: &Cluster,
) -> BTreeSet<IpAddr> {
    if cluster.egress.policies.is_empty() {
        return BTreeSet::new();
    }
    let channel = gossip.map_or(Channel::Nodes(cluster), Channel::Gossip);
    let all = channel.claims("").into_iter();
    let live = all.filter(|(node, _)| channel.is_live(node));
    let claims = live.map(|(_, claims)| claims).chain([own.clone()]);
    let claims = claims.flat_map(|it| it.0.into_values());
    claims.flat_map(|it| it.addresses).collect()
}

/// The source of liveness and claims.
#[derive(Clone, Copy)]
pub(super) enum Channel<'a> {
    Gossip(&'a GossipNodes),
    Nodes(&'a Cluster),
}

impl<'a> Channel<'a> {
    pub(super) fn is_live(self, node: &str) -> bool {
        match self {
            Self::Gossip(all) => all.get(node).is_some_and(|it| it.answers),
            Self::Nodes(all) => (all.nodes.get(node)).is_some_and(|it| it.ready != Some(false)),
        }
    }

    /// Returns the node with the latest claim to each slot. `own` are the claims of `me`.
    pub(super) fn claimants(self, me: &str, own: &Claims) -> BTreeMap<SlotId, String> {
        let others = self.claims(me);
        let all = others.iter().map(|(node, claims)| (*node, claims));
        let mut claims = Vec::new();
        for (node, of_node) in all.chain([(me, own)]) {
            claims.extend(of_node.0.iter().map(|(id, it)| (*id, it.epoch, node)));
        }
        claims.sort_unstable();
        let claims = claims.into_iter();
        claims.map(|(id, _, node)| (id, node.to_owned())).collect()
    }

    /// Returns the claims of all nodes but `me`.
    pub(super) fn claims(self, me: &str) -> Vec<(&'a str, Claims)> {
        let is_other = |it: &(&str, Claims)| it.0 != me && !it.1.0.is_empty();
        match self {
            Self::Gossip(all) => (all.iter())
                .map(|(name, it)| (&**name, Claims::from_networks(it.record.networks())))
                .filter(is_other)
                .collect(),
            Self::Nodes(all) => (all.nodes.iter())
                .filter_map(|(name, it)| Some((&**name, &it.vtep.as_ref()?.egress_claims)))
                .map(|(name, it)| (name, Claims::from_texts(it)))
                .filter(is_other)
                .collect(),
        }
    }
}
