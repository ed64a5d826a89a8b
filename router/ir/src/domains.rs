//! Domain names in network policies.

use std::collections::BTreeSet;
use std::sync::Arc;

/// A set of domain names, given by patterns in lower case and without a final dot.
///
/// | Pattern | Matches |
/// |---|---|
/// | `*` alone | Every name |
/// | `*` in a label | Any letters, digits, `-` and `_`, or none |
/// | `**.` at the start | One or more labels |
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DomainSet {
    names: BTreeSet<Box<str>>,
    wildcards: BTreeSet<Box<str>>,
    /// The Cilium policy that has the set in `toFQDNs`, if any.
    pub policy: Option<Arc<str>>,
}

impl DomainSet {
    /// Creates the set of the names that match any of `patterns`.
    pub fn new(patterns: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let patterns = patterns.into_iter().map(|it| Box::<str>::from(it.as_ref()));
        let (wildcards, names) = patterns.partition(|it| it.contains('*'));
        Self {
            names,
            wildcards,
            policy: None,
        }
    }

    /// Iterates over the patterns.
    pub fn patterns(&self) -> impl Iterator<Item = &str> {
        self.names.iter().chain(&self.wildcards).map(|it| &**it)
    }

    /// Returns whether the set has `name`, which is spelled as by [`domain_name`].
    pub fn contains(&self, name: &str) -> bool {
        self.names.contains(name) || self.wildcards.iter().any(|it| matches(it, name))
    }

    /// Returns whether the set has the name, and is within its scope.
    pub fn admits(&self, resolved: &ResolvedName) -> bool {
        let is_in_scope = match &resolved.scope {
            NameScope::All => true,
            NameScope::Cilium => self.policy.is_some(),
            NameScope::Policy(policy) => self.policy.as_ref() == Some(policy),
        };
        is_in_scope && self.contains(&resolved.name)
    }
}

/// A name that a pod has resolved to some address.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResolvedName {
    /// The name, spelled as by [`domain_name`].
    pub name: Arc<str>,
    /// The rules for which the address counts.
    pub scope: NameScope,
}

impl From<&str> for ResolvedName {
    fn from(name: &str) -> Self {
        Self {
            name: name.into(),
            scope: NameScope::All,
        }
    }
}

/// The domain rules for which a DNS response counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NameScope {
    /// All rules, for a response of the cluster's DNS.
    #[default]
    All,
    /// The `toFQDNs` of all policies, for such a response that has expired but is in use.
    Cilium,
    /// The `toFQDNs` of one policy, whose `rules.dns` covers the server.
    Policy(Arc<str>),
}

/// Joins labels into a name in lower case. Bytes other than letters, digits, `-` and `_` become
/// `?`, so that a label with a dot cannot pass for two.
pub fn domain_name<'a>(labels: impl IntoIterator<Item = &'a [u8]>) -> String {
    let mut name = String::new();
    for label in labels {
        name.extend(label.iter().map(|byte| match byte.to_ascii_lowercase() {
            byte @ (b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_') => char::from(byte),
            _ => '?',
        }));
        name.push('.');
    }
    name.pop();
    name
}

fn matches(pattern: &str, name: &str) -> bool {
    if pattern == "*" {
        return true;
    }
    let suffix = pattern.strip_prefix("**.");
    let mut labels = name.rsplit('.');
    (suffix.unwrap_or(pattern).rsplit('.'))
        .all(|glob| labels.next().is_some_and(|it| matches_label(glob, it)))
        && labels.next().is_some() == suffix.is_some()
        && !name.contains('?')
}

/// Matches without backtracking: the leftmost occurrence of each literal part is always best.
fn matches_label(glob: &str, label: &str) -> bool {
    let mut parts = glob.split('*');
    let (Some(first), Some(last)) = (parts.next(), parts.next_back()) else {
        return glob == label;
    };
    (label.strip_prefix(first))
        .and_then(|rest| rest.strip_suffix(last))
        .and_then(|rest| parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}

/// The names that a pod may query at one DNS server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DnsAccess {
    /// The pod may not reach the server.
    Denied,
    /// The names in any of these sets.
    Names(Vec<Arc<DomainSet>>),
    /// Every name.
    All,
}

impl DnsAccess {
    /// Returns whether the pod may query `name`.
    pub fn allows(&self, name: &str) -> bool {
        match self {
            Self::Denied => false,
            Self::Names(sets) => sets.iter().any(|it| it.contains(name)),
            Self::All => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_match_whole_labels() {
        for (pattern, matching, others) in [
            ("a.com", "a.com", "b.a.com xa.com a.com.x com"),
            ("*.a.com", "b.a.com _b.a.com", "a.com c.b.a.com ba.com"),
            ("**.a.com", "b.a.com c.b.a.com", "a.com ba.com b.a.com.x"),
            ("s*-*s.com", "s-s.com s1-2-s.com", "s.com ss.com s-.s.com"),
            ("a*a.*", "aa.com aba.org", "a.com aa aa.co.uk"),
            ("*", "com b.a.com ?.com", ""),
        ] {
            let set = DomainSet::new([pattern]);
            for (names, expected) in [(matching, true), (others, false)] {
                for name in names.split_whitespace() {
                    assert_eq!(set.contains(name), expected, "{name} in {pattern}");
                }
            }
        }
    }

    #[test]
    fn a_label_with_a_dot_matches_no_domain() {
        let set = DomainSet::new(["**.a.com", "*.com"]);
        assert!(set.contains(&domain_name(["B", "a", "COM"].map(str::as_bytes))));
        assert!(!set.contains(&domain_name(["b.a", "com"].map(str::as_bytes))));
    }
}
