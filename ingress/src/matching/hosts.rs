//! Hostname matching: exact names, wildcards (`*.example.com`) and a catch-all.

use std::collections::BTreeSet;
use std::iter::successors;
use std::mem;
use std::ops::Bound;

use ahash::HashMap;

/// A map keyed by host pattern: an exact name, a wildcard or the catch-all.
#[derive(Debug)]
pub(crate) struct HostMap<T> {
    exact: HashMap<Box<str>, T>,
    /// The wildcard entries, keyed by the suffix after `*.`.
    wildcards: HashMap<Box<str>, T>,
    catch_all: Option<T>,
    /// Whether `*` in a wildcard matches any number of DNS labels rather than exactly one.
    is_multi_label: bool,
}

impl<T> Default for HostMap<T> {
    fn default() -> Self {
        Self {
            exact: HashMap::default(),
            wildcards: HashMap::default(),
            catch_all: None,
            is_multi_label: false,
        }
    }
}

impl<T> HostMap<T> {
    /// Creates an empty map in which `*` matches any number of labels.
    pub(crate) fn multi_label() -> Self {
        Self {
            is_multi_label: true,
            ..Self::default()
        }
    }

    /// Returns the values that match `host`, most specific first. `host` must be lowercase.
    pub(crate) fn matching<'a, 'h>(&'a self, host: &'h str) -> impl Iterator<Item = &'a T> {
        let parent = |host: &&'h str| host.split_once('.').map(|(_, parent)| parent);
        let first = (!self.wildcards.is_empty()).then(|| parent(&host));
        let parents = successors(first.flatten(), parent);
        let parents = parents.take(if self.is_multi_label { usize::MAX } else { 1 });
        (self.exact.get(host).into_iter())
            .chain(parents.filter_map(|parent| self.wildcards.get(parent)))
            .chain(&self.catch_all)
    }

    /// Returns the values of all patterns.
    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        let named = self.exact.values().chain(self.wildcards.values());
        named.chain(&self.catch_all)
    }
}

impl<T: Default> HostMap<T> {
    /// Returns the value for the host pattern `hosts`, inserting a default value if there is none.
    /// `None` is the catch-all pattern.
    pub(crate) fn entry(&mut self, hosts: Option<&str>) -> &mut T {
        let Some(hosts) = hosts else {
            return self.catch_all.get_or_insert_default();
        };
        let hosts = hosts.to_ascii_lowercase();
        match hosts.strip_prefix("*.") {
            Some(parent) => self.wildcards.entry(parent.into()).or_default(),
            None => self.exact.entry(hosts.into()).or_default(),
        }
    }
}

/// A set of host patterns that can be tested for overlap with other patterns. A `*` in a pattern
/// matches any number of DNS labels.
#[derive(Debug, Default)]
pub(crate) struct HostSet {
    /// The host patterns. Each pattern is stored as a reversed string, so that the subdomains of a
    /// name sort next to each other.
    reversed: BTreeSet<String>,
    /// Whether the set contains the catch-all pattern, which matches any host.
    all: bool,
}

impl HostSet {
    /// Adds a host pattern. `None` is the catch-all.
    pub(crate) fn add(&mut self, name: Option<&str>) {
        match name {
            Some(name) => self.reversed.insert(name.chars().rev().collect()),
            None => mem::replace(&mut self.all, true),
        };
    }

    /// Returns whether the host pattern `name` overlaps a pattern in the set. Two patterns overlap
    /// if at least one host matches both.
    pub(crate) fn overlaps(&self, name: Option<&str>) -> bool {
        let Some(name) = name.filter(|_| !self.all) else {
            return self.all || !self.reversed.is_empty();
        };
        let name: String = name.chars().rev().collect();
        let has_below = name.strip_suffix('*').is_some_and(|parent| {
            let from = (Bound::Included(parent), Bound::Unbounded);
            let mut after = self.reversed.range::<str, _>(from);
            after.next().is_some_and(|it| it.starts_with(parent))
        });
        let mut ends = name.match_indices('.').map(|(end, _)| &name[..=end]);
        has_below
            || self.reversed.contains(&name)
            || ends.any(|parent| self.reversed.contains(&format!("{parent}*")))
    }
}

/// Returns the intersection of two host patterns, or `None` if no host matches both. `*` matches
/// any number of DNS labels.
pub(crate) fn intersect<'a>(one: &'a str, other: &'a str) -> Option<&'a str> {
    let is_below = |host: &str, star: &str| {
        let parent = star.strip_prefix('*');
        parent.is_some_and(|parent| host.trim_start_matches('*').ends_with(parent))
    };
    if one == other || is_below(one, other) {
        Some(one)
    } else {
        is_below(other, one).then_some(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_match_comes_first() {
        let mut hosts = HostMap::default();
        for name in [None, Some("*.Shop.example"), Some("www.shop.example")] {
            *hosts.entry(name) = name.unwrap_or("all").to_owned();
        }
        let of = |host| hosts.matching(host).map(|it| &it[..]).collect::<Vec<_>>();
        assert_eq!(
            of("www.shop.example"),
            ["www.shop.example", "*.Shop.example", "all"]
        );
        assert_eq!(of("api.shop.example"), ["*.Shop.example", "all"]);
        // A wildcard matches exactly one label.
        for host in ["shop.example", "a.b.shop.example", "", "example"] {
            assert_eq!(of(host), ["all"], "{host}");
        }
    }

    #[test]
    fn a_multi_label_wildcard_matches_any_depth() {
        let mut hosts = HostMap::multi_label();
        for name in ["*.example", "*.shop.example"] {
            name.clone_into(hosts.entry(Some(name)));
        }
        let of = |host| hosts.matching(host).map(|it| &it[..]).collect::<Vec<_>>();
        assert_eq!(of("a.b.shop.example"), ["*.shop.example", "*.example"]);
        assert_eq!(of("shop.example"), ["*.example"]);
        assert_eq!(of("example"), [""; 0]);
    }

    #[test]
    fn host_patterns_intersect() {
        for (one, other, both) in [
            ("a.example", "a.example", Some("a.example")),
            ("a.example", "*.example", Some("a.example")),
            ("a.b.example", "*.example", Some("a.b.example")),
            ("*.b.example", "*.example", Some("*.b.example")),
            ("example", "*.example", None),
            ("a.example", "b.example", None),
            ("*.a.example", "*.b.example", None),
            ("*.ba.example", "*.a.example", None),
        ] {
            assert_eq!(intersect(one, other), both, "{one} {other}");
            assert_eq!(intersect(other, one), both, "{other} {one}");
            for (one, other) in [(one, other), (other, one)] {
                let mut names = HostSet::default();
                for name in ["*.z", one, "aa"] {
                    names.add(Some(name));
                }
                assert_eq!(names.overlaps(Some(other)), both.is_some(), "{one} {other}");
                assert!(names.overlaps(None));
                names.add(None);
                assert!(names.overlaps(Some(other)));
            }
        }
        assert!(!HostSet::default().overlaps(None));
    }
}
