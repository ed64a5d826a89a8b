//! Maps between domain names and addresses for `policy why`, `explain` and `flows`. It sends no
//! DNS queries: the only source is what local pods have resolved.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use viaduct_ir::ResolvedName;
use viaduct_model::{Cluster, ObjectName};

use crate::domains::DomainPolicies;

/// The documentation addresses (RFC 5737, RFC 3849) that stand in for a name's unknown address.
pub(crate) const PLACEHOLDERS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(198, 51, 100, 254)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1)),
];

/// Returns the current and the expired names that a local pod has resolved to `peer`.
pub(crate) fn names_of(
    domains: &DomainPolicies,
    pod: &ObjectName,
    peer: IpAddr,
) -> [Vec<ResolvedName>; 2] {
    let mut names = [Vec::new(), Vec::new()];
    for it in domains.resolved(pod, Some(peer)) {
        names[usize::from(it.has_expired)].push(it.resolved);
    }
    names
}

/// Returns `text` in lower case and without a final dot, if it is a domain name with a dot. A
/// mistyped IPv4 address is not a name.
pub(crate) fn parse_domain(text: &str) -> Option<String> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_label = |it: &str| {
        (1..=63).contains(&it.len())
            && (it.bytes()).all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it))
    };
    let last = name.rsplit('.').next()?;
    let is_name = text.contains('.')
        && name.len() <= 253
        && name.split('.').all(is_label)
        && !last.starts_with(|it: char| it.is_ascii_digit());
    is_name.then(|| name.to_ascii_lowercase())
}

/// A destination that is given by its domain name.
pub(crate) struct NamedDestination {
    pub(crate) name: Arc<str>,
    /// The addresses to which the client has resolved the name, and then the placeholders.
    addresses: Vec<IpAddr>,
}

impl NamedDestination {
    /// Interprets `text`, which names no pod, as a destination of `client`. Returns `None` if it is
    /// not a domain name, or if a placeholder would misrepresent a node or a Service.
    pub(crate) fn find(
        text: &str,
        cluster: &Cluster,
        client: Option<(&DomainPolicies, &ObjectName)>,
    ) -> Option<Self> {
        let name = parse_domain(text).filter(|_| !cluster.nodes.contains_key(text))?;
        let mut learned = client.map_or_else(Vec::new, |(all, pod)| all.resolved(pod, None));
        learned.retain(|it| *it.resolved.name == name);
        learned.sort_by_key(|it| it.has_expired);
        let in_cluster = match name.split('.').collect::<Vec<_>>()[..] {
            [service, namespace] => cluster.services.contains_key(&ObjectName {
                namespace: namespace.into(),
                name: service.into(),
            }),
            [_, _, "svc", ..] | [_, _, _, "svc", ..] => true,
            _ => false,
        };
        let placeholders = PLACEHOLDERS.into_iter().filter(|_| !in_cluster);
        let addresses: Vec<_> = learned
            .iter()
            .map(|it| it.address)
            .chain(placeholders)
            .collect();
        (!addresses.is_empty()).then(|| Self {
            name: name.into(),
            addresses,
        })
    }

    /// Returns the best address that a client with these `sources` can reach.
    pub(crate) fn address(&self, sources: &[IpAddr]) -> IpAddr {
        let fits = |it: &&IpAddr| sources.iter().any(|own| own.is_ipv4() == it.is_ipv4());
        *self
            .addresses
            .iter()
            .find(fits)
            .unwrap_or(&self.addresses[0])
    }
}
