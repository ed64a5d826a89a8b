//! Allowlists of the prefixes and addresses that each node is allowed to announce. The lists come
//! from the configuration and from CA-signed certificates.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;

use super::prefix_map::{PrefixMap, SplitBudget, intersect};
use super::{AnnouncementRules, NodeAnnouncement, Sources};

/// The prefixes and addresses that each node is allowed to announce in one network.
pub(super) struct Allowlist<'a> {
    rules: &'a AnnouncementRules,
    prefixes: BTreeMap<&'a str, &'a [IpNet]>,
    addresses: BTreeMap<&'a str, &'a [IpNet]>,
    /// All prefixes that are reserved for specific nodes.
    granted: PrefixMap<()>,
}

/// The allowlists that restrict what nodes can announce in each network. Kubernetes Node objects
/// determine the allowlist only for the default network.
pub(super) struct NetworkAllowlists<'a> {
    default_network: Allowlist<'a>,
    secondary: Allowlist<'a>,
}

impl<'a> NetworkAllowlists<'a> {
    /// Builds the allowlists. `secondary_rules` apply to every network but the default one.
    pub(super) fn new(sources: &'a Sources, secondary_rules: &'a AnnouncementRules) -> Self {
        Self {
            default_network: Allowlist::new(sources, &sources.rules),
            secondary: Allowlist::new(sources, secondary_rules),
        }
    }

    /// Returns the allowlist for the network with this index.
    pub(super) const fn for_network(&self, network: usize) -> &Allowlist<'a> {
        if network == 0 {
            &self.default_network
        } else {
            &self.secondary
        }
    }
}

/// The parts of a prefix that a node is allowed to announce, and the reason why the rest of the
/// prefix is rejected.
pub(super) struct PermittedPrefixes {
    pub(super) parts: Vec<IpNet>,
    pub(super) why: Option<String>,
}

/// A function that selects one list from a node's allowlist. It returns either the prefixes or the
/// addresses that the node is allowed to announce.
type GrantAccessor<'a> = fn(&'a super::NodeGrant) -> Option<&'a Vec<IpNet>>;

impl<'a> Allowlist<'a> {
    pub(super) fn new(sources: &'a Sources, rules: &'a AnnouncementRules) -> Self {
        let mut prefixes = BTreeMap::new();
        let mut addresses = BTreeMap::new();
        // Certificates are trusted only if a CA is configured.
        for NodeAnnouncement { record, .. } in sources.announced.iter().filter(|_| rules.certified)
        {
            let Some(certificate) = &record.certificate else {
                continue;
            };
            let claim = &certificate.claim;
            if let Some(list) = &claim.prefixes {
                prefixes.insert(&record.name[..], &list[..]);
            }
            if let Some(list) = &claim.addresses {
                addresses.insert(&record.name[..], &list[..]);
            }
        }
        // The configuration overrides certificates.
        let lists: [(_, GrantAccessor<'a>); 2] = [
            (&mut prefixes, |grant| grant.prefixes.as_ref()),
            (&mut addresses, |grant| grant.addresses.as_ref()),
        ];
        for (all, list) in lists {
            for (name, grant) in &rules.nodes {
                if let Some(list) = list(grant) {
                    all.insert(name, list);
                }
            }
        }
        let mut granted = PrefixMap::default();
        for prefix in prefixes.values().copied().flatten() {
            granted.insert(prefix.trunc(), ());
        }
        Self {
            rules,
            prefixes,
            addresses,
            granted,
        }
    }

    /// Returns the longest prefix in the node's own allowlist that contains `prefix`.
    pub(super) fn grant(&self, name: &str, prefix: IpNet) -> Option<IpNet> {
        let list = self.prefixes.get(name)?.iter();
        let around = list.filter(|allowed| allowed.contains(&prefix));
        around.max_by_key(|allowed| allowed.prefix_len()).copied()
    }

    /// Returns the parts of `prefix` that the node `name` is allowed to announce.
    pub(super) fn permitted(&self, name: &str, prefix: IpNet) -> PermittedPrefixes {
        let (parts, mut why) = if let Some(list) = self.prefixes.get(name) {
            let parts = intersect(prefix, list);
            let lies = rejected_subject(&parts);
            (
                parts,
                format!("{lies} is outside the prefixes allowed for {name}"),
            )
        } else {
            self.permitted_from_pool(prefix)
        };
        if !parts.is_empty() {
            why.push_str("; the rest of it is used");
        }
        let lacks = parts != [prefix];
        PermittedPrefixes {
            parts,
            why: lacks.then_some(why),
        }
    }

    /// Returns the parts of `prefix` that a node without its own allowlist is allowed to announce.
    /// Also returns the reason why the rest of the prefix is rejected.
    fn permitted_from_pool(&self, prefix: IpNet) -> (Vec<IpNet>, String) {
        let pool = match &self.rules.prefixes {
            Some(pool) => intersect(prefix, pool),
            None => vec![prefix],
        };
        let mut why = match &self.rules.prefixes {
            Some(pool) if pool.is_empty() => {
                "neither a Node object nor an allowlist assigns it to the node".to_owned()
            }
            _ => format!("{} lies outside allowed_prefixes", rejected_subject(&pool)),
        };
        let mut parts = Vec::new();
        // Allowlists come from an operator or the CA, so a small budget of pieces is enough.
        let mut budget = SplitBudget(1024);
        for part in &pool {
            let around = std::iter::successors(Some(*part), IpNet::supernet);
            let mut around = around.filter(|one| self.granted.covering(*one).is_some());
            let free = match around.next() {
                Some(_) => None,
                None => self.ungranted_parts(*part, &mut budget),
            };
            match free {
                Some(free) if free == [*part] => parts.push(*part),
                other => {
                    why = self.describe_grant(*part);
                    parts.extend(other.unwrap_or_default());
                }
            }
        }
        (parts, why)
    }

    /// Returns the parts of `prefix` that are not in any node's allowlist. Returns `None` if
    /// splitting the prefix would produce more pieces than `budget` allows.
    fn ungranted_parts(&self, prefix: IpNet, budget: &mut SplitBudget) -> Option<Vec<IpNet>> {
        // For a node without an allowlist, every granted prefix belongs to another owner.
        let mut others = PrefixMap::default();
        for (granted, ()) in self.granted.within(prefix) {
            others.insert(granted, true);
        }
        Some(others.free_pieces(prefix, false, budget)?.pieces)
    }

    /// Finds the first prefix in the nodes' allowlists that overlaps `prefix`. Returns a message
    /// that names the prefix found and the nodes that are allowed to announce it.
    fn describe_grant(&self, prefix: IpNet) -> String {
        let meets = |one: &IpNet| one.contains(&prefix) || prefix.contains(one);
        let mut all = BTreeMap::<IpNet, Vec<&str>>::new();
        for (name, list) in &self.prefixes {
            for one in list.iter().filter(|one| meets(one)) {
                all.entry(*one).or_default().push(name);
            }
        }
        let first = all.first_key_value();
        first.map_or_else(String::new, |(prefix, names)| {
            format!("only {} may announce {prefix}", names.join(", "))
        })
    }

    /// Returns whether the node's own allowlist contains `address`.
    pub(super) fn grants_address(&self, name: &str, address: IpAddr) -> bool {
        let list = self.addresses.get(name);
        list.is_some_and(|list| list.iter().any(|one| one.contains(&address)))
    }

    /// Returns a node other than `name` whose allowlist contains `address`.
    pub(super) fn address_of_another(&self, name: &str, address: IpAddr) -> Option<&'a str> {
        let mut lists = self.addresses.iter();
        let has = |list: &[IpNet]| list.iter().any(|one| one.contains(&address));
        lists.find_map(|(other, list)| (*other != name && has(list)).then_some(*other))
    }

    /// Returns whether `address` is in the shared allowlist of addresses that any node is allowed
    /// to announce.
    pub(super) fn pool_contains(&self, address: IpAddr) -> bool {
        let pool = &self.rules.addresses;
        pool.iter().any(|one| one.contains(&address))
    }
}

/// Returns the words with which a rejection message refers to a prefix. `parts` are the allowed
/// parts of the prefix. The result is "it" if `parts` is empty, and "part of it" otherwise.
fn rejected_subject(parts: &[IpNet]) -> &'static str {
    if parts.is_empty() { "it" } else { "part of it" }
}
