//! The nftables sets and chains that enforce `loadBalancerSourceRanges`.
//!
//! Each list of ranges has one set and one chain, and a frontend is one map element that jumps to
//! the chain. The size of the ruleset is therefore the sum of ports and ranges, not their product.

use std::collections::BTreeMap;
use std::sync::Arc;

use ipnet::IpNet;
use viaduct_nftables::{Elements, Table, format_prefix};

use super::sets::family;

/// The key of a filter for `loadBalancerSourceRanges`. It holds the list of ranges, and a flag that
/// is `true` if the filter is for IPv6 Service frontends.
type FilterKey = (Arc<[IpNet]>, bool);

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
    name: String,
    elements: Elements,
    rules: Arc<str>,
    /// The number of frontends that use the filter.
    frontends: usize,
}

impl SourceFilters {
    /// Records that one more Service frontend uses the source `ranges`. Creates the filter for
    /// these ranges if it does not exist yet.
    pub(super) fn acquire(&mut self, ranges: &Arc<[IpNet]>, v6: bool) {
        let entry = self.filters.entry((Arc::clone(ranges), v6));
        let filter = entry.or_insert_with(|| {
            self.last_number += 1;
            let (name, (ip, _)) = (format!("sources_{}", self.last_number), family(v6));
            // The kernel rejects overlapping intervals, which would fail the whole transaction.
            let ranges = IpNet::aggregate(&ranges.to_vec());
            let ranges = ranges.iter().filter(|it| it.addr().is_ipv6() == v6);
            let elements = ranges.map(|it| Arc::<str>::from(format_prefix(it)));
            SourceFilter {
                elements: elements.collect(),
                rules: format!(
                    "    ct state invalid drop\n    {ip} saddr @{name} return\n    drop\n"
                )
                .into(),
                name,
                frontends: 0,
            }
        });
        filter.frontends += 1;
    }

    /// Records that a Service frontend has stopped using the source `ranges`. Removes the filter
    /// for these ranges if no other frontend uses it.
    pub(super) fn release(&mut self, ranges: &Arc<[IpNet]>, v6: bool) {
        let key = (Arc::clone(ranges), v6);
        match self.filters.get_mut(&key) {
            Some(filter) if filter.frontends > 1 => filter.frontends -= 1,
            _ => {
                self.filters.remove(&key);
            }
        }
    }

    /// Returns the nftables verdict for a Service frontend that has the source `ranges`. The
    /// verdict is `drop` if `acquire` has not created a filter for these ranges.
    pub(super) fn verdict(&self, ranges: &Arc<[IpNet]>, v6: bool) -> String {
        let filter = self.filters.get(&(Arc::clone(ranges), v6));
        filter.map_or_else(|| "drop".to_owned(), |it| format!("jump {}", it.name))
    }

    /// Adds the nftables set and chain of each source range filter to `table`.
    pub(super) fn fill(&self, table: &mut Table) {
        for ((_, v6), filter) in &self.filters {
            let (_, address) = family(*v6);
            table.add_transient_set(&filter.name, &format!("type {address}; flags interval"));
            table.set_elements(&filter.name, &filter.elements);
            table.add_transient_chain(filter.name.clone(), &filter.rules);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn script(filters: &SourceFilters) -> String {
        let mut table = Table::new("node x".into());
        filters.fill(&mut table);
        table.script()
    }

    #[test]
    fn ports_share_one_set_until_the_last_is_removed() {
        let range = |n: u8| IpNet::from(std::net::IpAddr::from([172, 16, n, 1]));
        let ranges: Arc<[IpNet]> = (0..200).map(range).collect();
        let mut filters = SourceFilters::default();
        for _ in 0..200 {
            filters.acquire(&ranges, false);
        }
        assert_eq!(script(&filters).matches("172.16.").count(), 200);
        for _ in 0..200 {
            assert_eq!(filters.verdict(&ranges, false), "jump sources_1");
            filters.release(&ranges, false);
        }
        assert!(!script(&filters).contains("sources_"));
    }
}
