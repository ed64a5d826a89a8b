//! Splits the addresses and prefixes that a node advertises into parts that are signed separately
//! and each fit in a datagram.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::record::{
    Delegation, MAX_PARTS, MAX_RECORD, NetworkPart, NodeRecord, PrefixClaim, RecordContent,
    RecordError,
};

/// The addresses and prefixes that a node advertises, before they are split over the parts of the
/// node's gossip record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Announcement {
    /// The node's gossip address.
    pub gossip: SocketAddr,
    /// The node's underlay addresses. The first of each family is its VTEP.
    pub vteps: Vec<IpAddr>,
    /// The node's tunnel parameters and prefixes in each overlay network.
    pub networks: Vec<NetworkPart>,
}

/// One item that a node advertises: a prefix claim, the IP of a pod that has moved to the node, or
/// a prefix delegated to another node. The item can be placed in any datagram-sized part of the
/// node's signed record of its prefixes and pods.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PartItem {
    Prefix(PrefixClaim),
    Moved(ipnet::IpNet),
    Delegated(Delegation),
}

/// An advertised item, such as a prefix, paired with the index of its network in the list of
/// networks that the node advertises.
type IndexedItem = (usize, PartItem);

/// The assignment of a node's advertised prefixes to the datagram-sized parts of its gossip record.
/// A prefix stays in the same part when other advertised prefixes change.
#[derive(Clone, Debug, Default)]
pub(super) struct PartLayout(Vec<Vec<IndexedItem>>);

pub(super) fn encoded_len<T: serde::Serialize>(value: &T) -> usize {
    postcard::to_stdvec(value).map_or(usize::MAX / 2, |bytes| bytes.len())
}

/// Returns the encoded size of an item in bytes.
fn item_len((_, item): &IndexedItem) -> usize {
    match item {
        PartItem::Prefix(claim) => encoded_len(claim),
        PartItem::Moved(prefix) => encoded_len(prefix),
        PartItem::Delegated(delegation) => encoded_len(delegation),
    }
}

fn items(networks: &[NetworkPart]) -> BTreeSet<IndexedItem> {
    let mut all = BTreeSet::new();
    for (index, network) in networks.iter().enumerate() {
        let prefixes = network.prefixes.iter().copied().map(PartItem::Prefix);
        let moved = network.moved.iter().copied().map(PartItem::Moved);
        let delegated = network.delegated.iter().cloned().map(PartItem::Delegated);
        let items = prefixes.chain(moved).chain(delegated);
        all.extend(items.map(|item| (index, item)));
    }
    all
}

/// Groups `items` (advertised prefixes, moved pod IPs and delegations) by network. Returns one
/// group for each network in `announcement`, the data that this node advertises. A network that has
/// no items is omitted unless `keep_empty` is set.
fn networks(
    announcement: &Announcement,
    items: &[IndexedItem],
    keep_empty: bool,
) -> Vec<NetworkPart> {
    let networks = announcement.networks.iter().enumerate();
    let networks = networks.map(|(index, network)| {
        let mut part = network.without_entries();
        for (_, item) in items.iter().filter(|(of, _)| *of == index) {
            match item {
                PartItem::Prefix(claim) => part.prefixes.push(*claim),
                PartItem::Moved(prefix) => part.moved.push(*prefix),
                PartItem::Delegated(delegation) => part.delegated.push(delegation.clone()),
            }
        }
        part
    });
    let is_included = |part: &NetworkPart| {
        keep_empty
            || !(part.prefixes.is_empty() && part.moved.is_empty() && part.delegated.is_empty())
    };
    networks.filter(is_included).collect()
}

impl PartLayout {
    /// Splits the prefixes, moved pod IPs and delegations that this node advertises
    /// (`announcement`) into parts that each fit in one datagram. Returns the content of each part,
    /// in order. `template` is a first part that lists none of these items, and is used to measure
    /// the fixed size of a part.
    ///
    /// # Errors
    /// Fails if the items do not fit in [`MAX_PARTS`] parts.
    pub(super) fn split(
        &mut self,
        announcement: &Announcement,
        template: &NodeRecord,
    ) -> Result<Vec<RecordContent>, RecordError> {
        let mut new = self.clone();
        let mut wanted = items(&announcement.networks);
        for part in &mut new.0 {
            part.retain(|item| wanted.remove(item));
        }
        new.0.resize_with(new.0.len().max(1), Vec::new);
        let room = part_capacity(announcement, template)?;
        let mut used: Vec<usize> = (new.0.iter())
            .map(|part| part.iter().map(item_len).sum())
            .collect();
        for item in wanted {
            let size = item_len(&item);
            let fits = |(part, used): (usize, &usize)| used + size <= room[usize::from(part > 0)];
            let index = used.iter().enumerate().position(fits).unwrap_or(used.len());
            if index == used.len() {
                used.push(0);
                new.0.push(Vec::new());
            }
            if size > room[1] || index >= usize::from(MAX_PARTS) {
                return Err(RecordError::TooLong);
            }
            used[index] += size;
            new.0[index].push(item);
        }
        // The head's capacity has shrunk below what it holds, so lay out all parts again.
        if used[0] > room[0] {
            *self = Self::default();
            return self.split(announcement, template);
        }
        while new.0.len() > 1 && new.0.last().is_some_and(Vec::is_empty) {
            new.0.pop();
        }
        *self = new;
        Ok(self.contents(announcement))
    }

    fn contents(&self, announcement: &Announcement) -> Vec<RecordContent> {
        let parts = u16::try_from(self.0.len()).unwrap_or(MAX_PARTS);
        let content = |(index, items): (usize, &Vec<IndexedItem>)| {
            let networks = networks(announcement, items, index == 0);
            if index > 0 {
                return RecordContent::More { networks };
            }
            RecordContent::Here {
                gossip: announcement.gossip,
                vteps: announcement.vteps.clone(),
                parts,
                networks,
            }
        };
        self.0.iter().enumerate().map(content).collect()
    }
}

/// Returns how many bytes are available for advertised prefixes in one datagram-sized part of a
/// node's signed record. The first number is for the first part, and the second is for each further
/// part.
fn part_capacity(
    announcement: &Announcement,
    template: &NodeRecord,
) -> Result<[usize; 2], RecordError> {
    let mut head = template.clone();
    head.content = RecordContent::Here {
        gossip: announcement.gossip,
        vteps: announcement.vteps.clone(),
        parts: MAX_PARTS,
        networks: networks(announcement, &[], true),
    };
    // Reserve space for the number of pod parts.
    head.declare_pod_parts(MAX_PARTS);
    let mut more = template.clone();
    (more.part, more.certificate) = (MAX_PARTS, None);
    more.content = RecordContent::More {
        networks: networks(announcement, &[], true),
    };
    // Reserve space for the key, signature and length prefixes. The prefix of each of a network's
    // three lists may grow by a byte.
    let overhead = 100 + 3 * announcement.networks.len();
    let left = |record: &NodeRecord| MAX_RECORD.checked_sub(encoded_len(record) + overhead);
    match (left(&head), left(&more)) {
        (Some(head), Some(more)) => Ok([head, more]),
        _ => Err(RecordError::TooLong),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::SignedRecord;
    use crate::record::tests::{claim, key, record};
    use proptest::prelude::*;

    fn announcement(prefixes: impl Iterator<Item = u32>) -> Announcement {
        let RecordContent::Here {
            gossip,
            vteps,
            networks,
            ..
        } = record("a", 1, 1).content
        else {
            panic!("a head")
        };
        let mut other = networks[0].without_entries();
        other.vni = 2;
        let mut networks = vec![networks[0].without_entries(), other];
        for n in prefixes {
            let prefix = format!("fd00:{:x}:{:x}::/64", n >> 16, n & 0xffff);
            let index = usize::from(n % 3 == 0);
            networks[index]
                .prefixes
                .push(claim(&prefix, u64::from(n) << 20));
        }
        Announcement {
            gossip,
            vteps,
            networks,
        }
    }

    fn signed(contents: &[RecordContent]) -> usize {
        let mut prefixes = 0;
        for (number, content) in contents.iter().enumerate() {
            let mut part = record("a", u64::MAX, u64::MAX);
            part.part = u16::try_from(number).expect("few");
            part.content = content.clone();
            SignedRecord::new(&part, "test", &key(1)).expect("it fits");
            prefixes += part
                .networks()
                .iter()
                .map(|n| n.prefixes.len())
                .sum::<usize>();
        }
        prefixes
    }

    #[test]
    fn many_prefixes_take_many_parts() {
        let mut parts = PartLayout::default();
        let template = record("a", u64::MAX, u64::MAX);
        for (count, parts_of_40) in [(0, 1), (10, 1), (2_000, 56), (9_000, 251)] {
            let contents = parts
                .split(&announcement(0..count), &template)
                .expect("fits");
            assert_eq!(signed(&contents), usize::try_from(count).expect("few"));
            // Each part is within the size limit, and the parts are packed tightly.
            assert!(contents.len() <= parts_of_40, "{count}: {}", contents.len());
        }
        let error = parts.split(&announcement(0..20_000), &template);
        assert!(matches!(error, Err(RecordError::TooLong)));
        let contents = parts.split(&announcement(0..5), &template).expect("fits");
        assert_eq!((contents.len(), signed(&contents)), (1, 5));
    }

    proptest! {
        /// Checks that splitting changing sets of prefixes into datagram-sized record parts loses
        /// no prefix and makes no part too large. Unchanged prefixes must stay in the same part.
        #[test]
        fn changes_leave_the_rest_in_place(sets in prop::collection::vec(prop::collection::btree_set(0u32..300, 0..250), 1..5)) {
            let mut parts = PartLayout::default();
            let template = record("a", u64::MAX, u64::MAX);
            let mut before: Vec<Vec<IndexedItem>> = Vec::new();
            for set in sets {
                let all = announcement(set.iter().copied());
                let contents = parts.split(&all, &template).expect("fits");
                prop_assert_eq!(signed(&contents), set.len());
                let wanted = items(&all.networks);
                for (number, part) in before.iter().enumerate() {
                    for item in part.iter().filter(|item| wanted.contains(item)) {
                        prop_assert!(parts.0[number].contains(item));
                    }
                }
                before.clone_from(&parts.0);
            }
        }
    }
}
