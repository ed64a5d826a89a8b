//! The hostPorts that no Pod object declares, such as podman's. A node advertises them beside its
//! key, so that the other nodes encrypt their packets for them.
//!
//! Version 1 writes a range of ports as `tcp-8080-8089`. Readers skip any other text, so a later
//! version needs only another prefix.
//!
//! A notice in the tunnel starts with `vhp1`. Each range follows as the IP protocol number, and the
//! first and last port in network byte order. Zeros fill the rest.

use std::collections::BTreeSet;

use viaduct_ir::Protocol;
use viaduct_model::Cluster;
use viaduct_router::{NOTICE_LEN, Notice};

use crate::state::desired::DesiredState;

pub(super) const PROTOCOLS: [Protocol; 3] = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
/// The most ranges and ports that a node advertises.
const MAX_RANGES: usize = 128;
const MAX_PORTS: usize = 16_384;

const NOTICE_MAGIC: &[u8] = b"vhp1";
/// The numbers of [`PROTOCOLS`].
const PROTOCOL_NUMBERS: [u8; 3] = [6, 17, 132];
const RANGE_LEN: usize = 5;
const _: () = assert!(NOTICE_MAGIC.len() + MAX_RANGES * RANGE_LEN == NOTICE_LEN);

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

/// A protocol, with the first and the last port of a range.
type Range = (Protocol, u16, u16);

/// Groups as many ports as the limits allow.
fn to_ranges(ports: &Ports) -> Vec<Range> {
    let ports: Vec<_> = ports.iter().take(MAX_PORTS).collect();
    let ranges = ports.chunk_by(|a, b| a.0 == b.0 && a.1 + 1 == b.1);
    let ranges = ranges.map(|it| (it[0].0, it[0].1, it[it.len() - 1].1));
    ranges.take(MAX_RANGES).collect()
}

fn from_ranges(ranges: impl Iterator<Item = Range>) -> Ports {
    let ports = |(protocol, first, last): Range| (first..=last).map(move |port| (protocol, port));
    ranges.flat_map(ports).take(MAX_PORTS).collect()
}

pub(super) fn encode(ports: &Ports) -> Vec<String> {
    let text = |(protocol, first, last): Range| format!("{protocol}-{first}-{last}");
    to_ranges(ports).into_iter().map(text).collect()
}

pub(super) fn decode<'a>(ranges: impl IntoIterator<Item = &'a String>) -> Ports {
    from_ranges(ranges.into_iter().take(MAX_RANGES).filter_map(|text| {
        let (name, ports) = text.split_once('-')?;
        let protocol = PROTOCOLS.into_iter().find(|it| it.to_string() == name)?;
        let (first, last) = ports.split_once('-')?;
        Some((protocol, first.parse().ok()?, last.parse().ok()?))
    }))
}

pub(super) fn encode_notice(ports: &Ports) -> Notice {
    let mut bytes = NOTICE_MAGIC.to_vec();
    for (protocol, first, last) in to_ranges(ports) {
        let mut numbers = PROTOCOLS.into_iter().zip(PROTOCOL_NUMBERS);
        bytes.push(numbers.find(|it| it.0 == protocol).map_or(0, |it| it.1));
        bytes.extend(first.to_be_bytes());
        bytes.extend(last.to_be_bytes());
    }
    std::array::from_fn(|index| bytes.get(index).copied().unwrap_or(0))
}

pub(super) fn decode_notice(notice: &Notice) -> Ports {
    let ranges = notice.strip_prefix(NOTICE_MAGIC).unwrap_or_default();
    let (ranges, _) = ranges.as_chunks::<RANGE_LEN>();
    from_ranges(ranges.iter().filter_map(|range| {
        let index = PROTOCOL_NUMBERS.iter().position(|it| *it == range[0])?;
        let port = |at: usize| u16::from_be_bytes([range[at], range[at + 1]]);
        Some((PROTOCOLS[index], port(1), port(3)))
    }))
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

        let mut notice = encode_notice(&ports);
        let bytes = b"vhp1\x06\0\x50\0\x51\x06\xff\xff\xff\xff\x11\0\x35\0\x35\0";
        assert!(notice.starts_with(bytes));
        assert_eq!(decode_notice(&notice), ports);
        notice[3] = b'2';
        assert_eq!(decode_notice(&notice), Ports::new());
    }
}
