//! The names and declarations of the nftables sets and maps for [Services](super).

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;

use viaduct_nftables::Table;

/// Identifies one of the nftables sets or maps for Services. The boolean field is `true` for IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ServiceSetName(pub(super) ServiceSetKind, pub(super) bool);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ServiceSetKind {
    /// Maps a frontend to its load-balancing chain.
    Services,
    /// Maps a frontend to its verdict for external clients, under `externalTrafficPolicy: Local`.
    External,
    /// Maps a frontend and a backend index to that backend.
    Backends,
    ExternalBackends,
    /// Maps a frontend and a backend index to that backend's session affinity mark.
    AffinityMarks,
    /// Maps a frontend and session affinity mark to a backend.
    AffinityBackends,
    ExternalAffinityMarks,
    ExternalAffinityBackends,
    /// Maps each frontend that has `loadBalancerSourceRanges` to the chain that enforces them.
    SourceFilters,
    /// Maps each frontend that has no backends to a reject or drop verdict.
    NoBackends,
    /// The ClusterIPs, which carry only Service traffic.
    ClusterIps,
    /// The frontend addresses other than ClusterIPs: load-balancer IPs, external IPs and the node's
    /// NodePort addresses.
    ExternalAddresses,
}

impl ServiceSetKind {
    pub(super) const ALL: [Self; 12] = [
        Self::Services,
        Self::External,
        Self::Backends,
        Self::ExternalBackends,
        Self::AffinityMarks,
        Self::AffinityBackends,
        Self::ExternalAffinityMarks,
        Self::ExternalAffinityBackends,
        Self::SourceFilters,
        Self::NoBackends,
        Self::ClusterIps,
        Self::ExternalAddresses,
    ];
}

impl ServiceSetName {
    pub(super) fn text(self) -> String {
        let name = match self.0 {
            ServiceSetKind::Services => "services",
            ServiceSetKind::External => "services_outside",
            ServiceSetKind::Backends => "backends",
            ServiceSetKind::ExternalBackends => "backends_outside",
            ServiceSetKind::AffinityMarks => "sticky_marks",
            ServiceSetKind::AffinityBackends => "sticky_backends",
            ServiceSetKind::ExternalAffinityMarks => "sticky_marks_outside",
            ServiceSetKind::ExternalAffinityBackends => "sticky_backends_outside",
            ServiceSetKind::SourceFilters => "services_sources",
            ServiceSetKind::NoBackends => "services_unanswered",
            ServiceSetKind::ClusterIps => "services_addresses",
            ServiceSetKind::ExternalAddresses => "services_outer_addresses",
        };
        format!("{name}{}", if self.1 { "6" } else { "" })
    }

    pub(super) fn declare(self, table: &mut Table) {
        let (ip, address) = family(self.1);
        let frontend = format!("{address} . inet_proto . inet_service");
        // A `numgen` result has no named type, so maps keyed by slot are declared with `typeof`.
        let numbered = format!("{ip} daddr . meta l4proto . th dport . numgen random mod 2");
        let (name, backend) = (self.text(), format!("{address} . inet_service"));
        match self.0 {
            ServiceSetKind::Services
            | ServiceSetKind::External
            | ServiceSetKind::SourceFilters
            | ServiceSetKind::NoBackends => {
                table.map(name, &format!("type {frontend} : verdict"));
            }
            ServiceSetKind::Backends | ServiceSetKind::ExternalBackends => {
                table.map(name, &format!("typeof {numbered} : {ip} daddr . th dport"));
            }
            ServiceSetKind::AffinityMarks | ServiceSetKind::ExternalAffinityMarks => {
                table.map(name, &format!("typeof {numbered} : meta mark"));
            }
            ServiceSetKind::AffinityBackends | ServiceSetKind::ExternalAffinityBackends => {
                table.map(name, &format!("type {frontend} . mark : {backend}"));
            }
            ServiceSetKind::ClusterIps | ServiceSetKind::ExternalAddresses => {
                table.set(name, &format!("type {address}"));
            }
        }
    }
}

/// Returns the nftables header keyword and address type of an IP family.
pub(super) const fn family(v6: bool) -> (&'static str, &'static str) {
    if v6 {
        ("ip6", "ipv6_addr")
    } else {
        ("ip", "ipv4_addr")
    }
}

/// Assigns each backend a unique session affinity mark.
///
/// A mark is a hash of the backend, so it survives changes to the other backends. Collisions are
/// resolved here, because a duplicate key would fail the whole nftables transaction.
pub(super) fn affinity_marks(backends: &[SocketAddr]) -> HashMap<SocketAddr, u32> {
    let mut taken = HashSet::new();
    // Sort first, so that the result does not depend on the input order.
    let own = BTreeSet::from_iter(backends).into_iter().map(|backend| {
        let mut mark = preferred_mark(*backend);
        while !taken.insert(mark) {
            mark = mark.wrapping_add(1) | 1 << 31;
        }
        (*backend, mark)
    });
    own.collect()
}

/// Returns the preferred session affinity mark of a backend. The backend might get a different mark
/// if this one collides with the mark of another backend. The mark is never 0, because 0 means
/// unmarked.
fn preferred_mark(backend: SocketAddr) -> u32 {
    let mut hasher = DefaultHasher::new();
    backend.hash(&mut hasher);
    #[expect(clippy::cast_possible_truncation, reason = "any bits will do")]
    let mark = hasher.finish() as u32;
    mark | 1 << 31
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colliding_backends_get_distinct_affinity_marks() {
        // The hashes of the first two collide.
        let backends = ["10.244.1.5:4128", "10.244.1.7:9611", "10.244.1.8:80"];
        let backends = backends.map(|it| it.parse().expect("an address and a port"));
        assert_eq!(preferred_mark(backends[0]), preferred_mark(backends[1]));
        let marks: HashSet<u32> = affinity_marks(&backends).into_values().collect();
        assert_eq!(marks.len(), 3);
    }
}
