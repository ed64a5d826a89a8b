//! The hostPorts that no Pod object declares, such as podman's. A node advertises them beside its
//! key, so that the other nodes encrypt their packets for them.
//!
//! Version 1 writes a range of ports as `tcp-8080-8089`. Readers skip any other text, so a later
//! version needs only another prefix.

use std::collections::BTreeSet;

use viaduct_ir::Protocol;
use viaduct_model::Cluster;

use crate::state::desired::DesiredState;

pub(super) const PROTOCOLS: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
/// The most ranges and ports that a node advertises.
const MAX_RANGES: usize = 128;
const MAX_PORTS: usize = 16_384;

pub(super) type Ports = BTreeSet<(Protocol, u16)>;

/// Returns this node's hostPorts that other nodes can reach, and that none of its Pods declares.
pub(super) fn undeclared(desired: &DesiredState, cluster: Option<&Cluster>) -> Ports {
    let mut mappings: Vec<_> = desired.host_ports().into_values().flatten().collect();
    mappings.retain(|it| it.host.is_none_or(|it| !it.is_loopback()));
    if mappings.is_empty() {
        return Ports::new();
    }
    let pods = cluster.into_iter().flat_map(|it| it.pods.values());
    let own = pods.filter(|it| it.node.as_deref() == Some(&*desired.config().node.name));
    let declared = own.flat_map(|it| it.host_ports.iter());
    let declared: BTreeSet<_> = declared
        .map(|it| (it.address, it.protocol, it.port))
        .collect();
    mappings.retain(|it| {
        [None, it.host]
            .iter()
            .all(|ip| !declared.contains(&(*ip, it.protocol, it.port)))
    });
    mappings.iter().map(|it| (it.protocol, it.port)).collect()
}

/// Encodes as many ports as the limits allow.
pub(super) fn encode(ports: &Ports) -> Vec<String> {
    let ports: Vec<_> = ports.iter().take(MAX_PORTS).collect();
    let ranges = ports.chunk_by(|a, b| a.0 == b.0 && a.1 + 1 == b.1);
    let ranges = ranges.map(|it| format!("{}-{}-{}", it[0].0, it[0].1, it[it.len() - 1].1));
    ranges.take(MAX_RANGES).collect()
}

pub(super) fn decode<'a>(ranges: impl IntoIterator<Item = &'a String>) -> Ports {
    let ranges = ranges.into_iter().take(MAX_RANGES).filter_map(|text| {
        let (name, ports) = text.split_once('-')?;
        let protocol = PROTOCOLS.into_iter().find(|it| it.to_string() == name)?;
        let (first, last) = ports.split_once('-')?;
        let ports = first.parse::<u16>().ok()?..=last.parse().ok()?;
        Some(ports.map(move |port| (protocol, port)))
    });
    ranges.flatten().take(MAX_PORTS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_have_a_fixed_format_and_a_limit() {
        let tcp = [80, 81, 65_535].map(|it| (Protocol::Tcp, it));
        let ports: Ports = tcp.into_iter().chain([(Protocol::Udp, 53)]).collect();
        let mut ranges = encode(&ports);
        // Other releases read this format.
        assert_eq!(ranges, ["tcp-80-81", "tcp-65535-65535", "udp-53-53"]);
        ranges.extend(["", "tcp-9", "tcp-9-8", "udp-1-65536", "gre-1-1"].map(str::to_owned));
        assert_eq!(decode(&ranges), ports);
        assert_eq!(decode(&["udp-1-65535".to_owned()]).len(), MAX_PORTS);
    }
}
