//! The names and declarations of the nftables sets and maps for [Services](super).

use ipnet::IpNet;
use viaduct_nftables::Field::{self, Daddr, Dport, L4Proto, Mark, Random};
use viaduct_nftables::{Expr, Family, Name, RefCountedSet, Set};

/// The purpose of a set or map. Each IP family has one of every kind.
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
    /// The frontends on those addresses, whose other ports may have another program's DNAT.
    ExternalFrontends,
}

impl ServiceSetKind {
    pub(super) const ALL: [Self; 13] = [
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
        Self::ExternalFrontends,
    ];

    /// Returns the name of the set or map of this kind for `family`.
    pub(super) fn name(self, family: Family) -> Name {
        let name = match self {
            Self::Services => "services",
            Self::External => "services_outside",
            Self::Backends => "backends",
            Self::ExternalBackends => "backends_outside",
            Self::AffinityMarks => "sticky_marks",
            Self::AffinityBackends => "sticky_backends",
            Self::ExternalAffinityMarks => "sticky_marks_outside",
            Self::ExternalAffinityBackends => "sticky_backends_outside",
            Self::SourceFilters => "services_sources",
            Self::NoBackends => "services_unanswered",
            Self::ClusterIps => "services_addresses",
            Self::ExternalAddresses => "services_outer_addresses",
            Self::ExternalFrontends => "services_outer_frontends",
        };
        format!("{name}{}", family.suffix()).into()
    }

    /// Declares the empty set or map of this kind for `family`.
    pub(super) fn declaration(self, family: Family) -> Set {
        let frontend = frontend_key(family);
        let frontend_and = |field: Field| [&frontend[..], &[field]].concat();
        match self {
            Self::Services | Self::External | Self::SourceFilters | Self::NoBackends => {
                Set::verdict_map(frontend)
            }
            Self::Backends | Self::ExternalBackends => {
                Set::map(frontend_and(Field::INDEX), backend_fields(family))
            }
            Self::AffinityMarks | Self::ExternalAffinityMarks => {
                Set::map(frontend_and(Field::INDEX), [Mark])
            }
            Self::AffinityBackends | Self::ExternalAffinityBackends => {
                Set::map(frontend_and(Mark), backend_fields(family))
            }
            Self::ClusterIps | Self::ExternalAddresses => Set::new([Daddr(family)]),
            Self::ExternalFrontends => Set::new(frontend),
        }
    }
}

/// Returns the fields of a packet that identify the Service frontend it is addressed to.
pub(super) const fn frontend_key(family: Family) -> [Field; 3] {
    [Daddr(family), L4Proto, Dport]
}

/// Returns the fields that declare a backend, an IP and a port, as the value of a map.
pub(super) const fn backend_fields(family: Family) -> [Field; 2] {
    [Daddr(family), Dport]
}

/// Returns the lookup key that consists of the `frontend` fields and a random backend index below
/// `backend_count`.
pub(super) fn random_slot(frontend: &[Field], backend_count: usize) -> Expr {
    Expr::from(frontend).concat(Random(u32::try_from(backend_count).unwrap_or(u32::MAX)))
}

/// Returns `set` with the given elements. `None` leaves it empty.
pub(super) fn fill(set: Set, elements: Option<&RefCountedSet>) -> Set {
    match elements {
        Some(counted) => set.with_elements(counted.elements().clone()),
        None => set,
    }
}

/// Returns those of `prefixes` that belong to `family`.
pub(super) fn prefixes_of(family: Family, prefixes: &[IpNet]) -> Vec<IpNet> {
    let in_family = |prefix: &IpNet| Family::of(prefix.addr()) == family;
    prefixes.iter().copied().filter(in_family).collect()
}
