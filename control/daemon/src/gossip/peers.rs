//! Derives the gossip options, the seed peers and this node's announcement from the configuration.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use viaduct_config::{Config, FailureDetectionConfig, GossipConfig, NetworkConfig};
use viaduct_gossip::{
    Announcement, Delegation, Gossip, GossipNodes, GossipOptions, NetworkPart, PodGroup,
    PrefixClaim, SwimTimings, update_claim_timestamps,
};
use viaduct_model::Cluster;
use viaduct_reconciler::UnderlayAddresses;

use super::trust::{load_certificate, trust_policy};
use super::{new_macs, wireguard_key};
use crate::advertisement::Advertisement;
use crate::state::merge::allowed_gossip_addresses;

/// The maximum number of Kubernetes Node objects whose addresses are used as gossip seed peers.
const MAX_SEED_PEERS: usize = 16;

/// Starts gossip if it is configured, advertising the underlay addresses `own`, the WireGuard key,
/// the features' `parts` of the record, and the given pods.
pub(crate) fn start(
    config: &Config,
    own: UnderlayAddresses,
    wireguard_key: Option<Advertisement>,
    parts: Vec<NetworkPart>,
    cluster: Option<&Cluster>,
    pods: Option<Vec<PodGroup>>,
    fast_failover: bool,
) -> anyhow::Result<Option<Gossip>> {
    let Some(gossip) = &config.gossip else {
        return Ok(None);
    };
    let mut announcement = build_announcement(config, gossip, own, None, wireguard_key, None)?;
    if let Some(announcement) = &mut announcement {
        announcement.networks.extend(parts);
    }
    let started = Gossip::start(GossipOptions {
        node: config.node.name.clone(),
        port: gossip.port,
        cluster: gossip.cluster.clone(),
        key_file: gossip.key_file.clone(),
        state: gossip.state.clone(),
        peers: seed_peers(config, cluster),
        detection: swim_timings(config, gossip, fast_failover),
        certificate: load_certificate(config, gossip)?,
        trust: trust_policy(gossip)?,
        announcement,
        pods,
    })?;
    (started.handle()).set_allowed_addresses(&allowed_gossip_addresses(config, cluster));
    Ok(Some(started))
}

/// Returns the timings with which gossip detects failed nodes. The defaults are shorter with L2
/// announcements or if a feature needs `fast_failover`, because clients have to wait until another
/// node takes over a failed node's IP.
fn swim_timings(config: &Config, gossip: &GossipConfig, fast_failover: bool) -> SwimTimings {
    let configured = gossip.detection;
    let balancer = config.load_balancer.as_ref();
    let moves_ips = fast_failover || balancer.is_some_and(|it| it.layer2);
    if configured == FailureDetectionConfig::default() && moves_ips {
        return SwimTimings {
            probe_interval: Some(Duration::from_millis(250)),
            probe_timeout: Some(Duration::from_millis(125)),
            suspicion: Some(Duration::from_secs(1)),
        };
    }
    SwimTimings {
        probe_interval: configured.probe_interval,
        probe_timeout: configured.probe_timeout,
        suspicion: configured.suspicion,
    }
}

/// Checks whether the configuration lists any gossip peers.
pub(crate) fn has_configured_peers(config: &Config) -> bool {
    config
        .gossip
        .as_ref()
        .is_some_and(|it| !it.peers.is_empty())
}

/// Returns the seed peers: the configured ones, or else the addresses of some of the cluster's
/// other nodes.
pub(crate) fn seed_peers(config: &Config, cluster: Option<&Cluster>) -> Vec<(String, u16)> {
    let Some(gossip) = &config.gossip else {
        return Vec::new();
    };
    let Some(cluster) = cluster.filter(|_| gossip.peers.is_empty()) else {
        return gossip.peers.clone();
    };
    // Take the nodes after this one in name order, wrapping around. The resulting ring connects all
    // nodes.
    let me = &config.node.name;
    let behind = cluster.nodes.iter().filter(|(name, _)| *name > me);
    let before = cluster.nodes.iter().filter(|(name, _)| *name < me);
    // A node gossips at its VTEP address.
    let addresses = behind.chain(before).filter_map(|(_, node)| {
        let ends = node.vtep.as_ref().map(|vtep| &vtep.addresses);
        ends.unwrap_or(&node.addresses).first()
    });
    addresses
        .take(MAX_SEED_PEERS)
        .map(|address| (address.to_string(), gossip.port))
        .collect()
}

/// Builds this node's gossip announcement for the underlay addresses `own`. If `gossip_address` is
/// set, the announced gossip address has the same IP family. Returns `None` while the node has no
/// address.
pub(crate) fn build_announcement(
    config: &Config,
    gossip: &GossipConfig,
    own: UnderlayAddresses,
    gossip_address: Option<IpAddr>,
    key: Option<Advertisement>,
    nodes: Option<&GossipNodes>,
) -> anyhow::Result<Option<Announcement>> {
    let vteps: Vec<_> = own.iter().collect();
    let first = match gossip_address {
        Some(gossip_address) => own.same_family_as(gossip_address).unwrap_or(gossip_address),
        None => match vteps.first() {
            Some(first) => *first,
            None => return Ok(None),
        },
    };
    let networks = config.networks.iter();
    let wanted: Vec<_> = networks
        .flat_map(|network| network.pod_prefixes.iter().map(|p| (network.vni, *p)))
        .collect();
    let since = update_claim_timestamps(&gossip.state, &config.node.name, &wanted)?;
    let mut networks = network_parts(config, &since);
    networks.extend(key.map(wireguard_key::encode));
    // With an API server, the Node's annotation decides the default network's MACs.
    let gossiped = networks.get_mut(usize::from(config.has_api_servers())..);
    let me = &config.node.name;
    let peers = nodes.and_then(|it| new_macs::peer_records(it, me));
    new_macs::hold_back(
        &gossip.state,
        me,
        gossiped.unwrap_or_default(),
        peers.as_deref(),
    );
    Ok(Some(Announcement {
        gossip: SocketAddr::new(first, gossip.port),
        networks,
        vteps,
    }))
}

fn network_parts(config: &Config, since: &BTreeMap<(u32, IpNet), u64>) -> Vec<NetworkPart> {
    let part = |(index, network): (usize, &NetworkConfig)| {
        // Includes earlier claims that lie inside a currently claimed prefix.
        let own = since.iter().filter(|((vni, _), _)| *vni == network.vni);
        let claim = |((_, prefix), since): (&(u32, IpNet), &u64)| PrefixClaim {
            prefix: *prefix,
            since: *since,
        };
        let pods = config.pods.iter().filter(|p| p.moved && p.network == index);
        let delegated = config.delegations.iter().filter(|d| d.network == index);
        let delegated = delegated.map(|d| Delegation {
            prefix: d.prefix,
            to: d.node.clone(),
        });
        NetworkPart {
            vni: network.vni,
            port: network.port,
            mac: network.vtep_mac.0,
            mac6: network.vtep_mac6.0,
            prefixes: own.map(claim).collect(),
            moved: pods
                .flat_map(|p| &p.addresses)
                .map(|a| IpNet::from(*a))
                .collect(),
            delegated: delegated.collect(),
        }
    };
    config.networks.iter().enumerate().map(part).collect()
}
