//! The nftables sets and chains that enforce `loadBalancerSourceRanges`.
//!
//! Each list of ranges has one set and one chain, and a frontend is one map element that jumps to
//! the chain. The size of the ruleset is therefore the sum of ports and ranges, not their product.

use std::collections::BTreeMap;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_nftables::Field::{CtState, Saddr};
use viaduct_nftables::{Chain, Element, Family, Name, Rule, RuleDrop, Set, Table, Value, Verdict};

use super::sets::prefixes_of;

/// The key of a filter for `loadBalancerSourceRanges`: the list of ranges, and the IP family of the
/// Service frontends that use the filter.
type FilterKey = (Arc<[IpNet]>, Family);

/// The filters that enforce `loadBalancerSourceRanges` for Service frontends. Each distinct list of
/// ranges has one filter, which consists of an nftables set and a chain.
#[derive(Debug, Default)]
pub(super) struct SourceFilters {
    filters: BTreeMap<FilterKey, SourceFilter>,
    /// The number that appears in the name of the most recently created source range filter. Filter
    /// names are never reused.
    last_number: u64,
}

#[derive(Debug)]
struct SourceFilter {
    /// The name of this filter's nftables set. The filter's chain has the same name.
    name: Name,
    set: Set,
    chain: Chain,
    /// The number of frontends that use the filter.
    frontends: usize,
}

impl SourceFilter {
    /// Creates an unused filter that admits only those of `ranges` that belong to `family`.
    fn new(name: Name, ranges: &[IpNet], family: Family) -> Self {
        // The kernel rejects overlapping intervals, which would fail the whole transaction.
        let ranges = IpNet::aggregate(&prefixes_of(family, ranges)).into_iter();
        let set = Set::new([Saddr(family)]).with_intervals();
        let allowed = Rule::new().in_set(Saddr(family), Name::clone(&name));
        Self {
            name,
            set: set.with_elements(ranges.map(Element::new).collect()),
            chain: Chain::new([
                Rule::new()
                    .has_flag(CtState, Value::INVALID)
                    .drop(RuleDrop::InvalidState),
                allowed.return_to_caller(),
                Rule::new().drop(RuleDrop::SourceRange),
            ]),
            frontends: 0,
        }
    }
}

impl SourceFilters {
    /// Records that one more Service frontend uses the source `ranges`. Creates the filter for
    /// these ranges if it does not exist yet.
    pub(super) fn acquire(&mut self, ranges: &Arc<[IpNet]>, family: Family) {
        let entry = self.filters.entry((Arc::clone(ranges), family));
        let filter = entry.or_insert_with(|| {
            self.last_number += 1;
            let name = format!("sources_{}", self.last_number);
            SourceFilter::new(name.into(), ranges, family)
        });
        filter.frontends += 1;
    }

    /// Records that a Service frontend has stopped using the source `ranges`. Removes the filter
    /// for these ranges if no other frontend uses it.
    pub(super) fn release(&mut self, ranges: &Arc<[IpNet]>, family: Family) {
        let key = (Arc::clone(ranges), family);
        match self.filters.get_mut(&key) {
            Some(filter) if filter.frontends > 1 => filter.frontends -= 1,
            _ => {
                self.filters.remove(&key);
            }
        }
    }

    /// Returns the nftables verdict for a Service frontend that has the source `ranges`. The
    /// verdict is `drop` if `acquire` has not created a filter for these ranges.
    pub(super) fn verdict(&self, ranges: &Arc<[IpNet]>, family: Family) -> Verdict {
        let filter = self.filters.get(&(Arc::clone(ranges), family));
        filter.map_or(Verdict::Drop, |it| Verdict::Jump(Name::clone(&it.name)))
    }

    /// Adds the nftables set and chain of each source range filter to `table`.
    pub(super) fn add_to(&self, table: &mut Table) {
        for filter in self.filters.values() {
            table.add_set(Name::clone(&filter.name), filter.set.clone());
            table.add_chain(Name::clone(&filter.name), filter.chain.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn script(filters: &SourceFilters) -> String {
        let mut table = Table::new("node x".into());
        filters.add_to(&mut table);
        table.script()
    }

    #[test]
    fn ports_share_one_set_until_the_last_is_removed() {
        let range = |n: u8| IpNet::from(std::net::IpAddr::from([172, 16, n, 1]));
        let ranges: Arc<[IpNet]> = (0..200).map(range).collect();
        let mut filters = SourceFilters::default();
        for _ in 0..200 {
            filters.acquire(&ranges, Family::V4);
        }
        assert_eq!(script(&filters).matches("172.16.").count(), 200);
        for _ in 0..200 {
            assert_eq!(
                filters.verdict(&ranges, Family::V4),
                Verdict::Jump("sources_1".into())
            );
            filters.release(&ranges, Family::V4);
        }
        assert!(!script(&filters).contains("sources_"));
    }
}
