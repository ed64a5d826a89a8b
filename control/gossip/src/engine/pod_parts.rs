//! Splits a node's list of pods into record parts that each fit in a datagram. A pod never moves to
//! another part, so adding or removing a pod changes only one of these parts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::parts::encoded_len;
use crate::pods::{PodGroup, PodIdentity};
use crate::record::{MAX_PARTS, MAX_RECORD, NodeRecord, RecordContent, RecordVersion};

/// The assignment of this node's pods to the datagram-sized parts of this node's signed record of
/// its prefixes and pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct PodParts(Vec<Vec<PodGroup>>);

impl PodParts {
    /// Updates the datagram-sized parts of the gossip record of `node` so that they list exactly
    /// `pods`. Returns the number of pod IPs that were left out, either because their pod group is
    /// invalid or because there is no room for them.
    pub(super) fn update(&mut self, pods: &[PodGroup], node: &str) -> usize {
        let room = part_capacity(node);
        let mut wanted = BTreeMap::<&PodIdentity, BTreeSet<IpAddr>>::new();
        let (valid, malformed): (Vec<_>, Vec<_>) = pods.iter().partition(|it| it.is_valid());
        for group in valid {
            let all = wanted.entry(&group.identity).or_default();
            all.extend(&group.addresses);
        }
        for part in &mut self.0 {
            for group in part.iter_mut() {
                let mut there = wanted.get_mut(&group.identity);
                let mut stays = |it: &IpAddr| there.as_mut().is_some_and(|all| all.remove(it));
                group.addresses.retain(&mut stays);
            }
            part.retain(|group| !group.addresses.is_empty());
        }
        let mut used: Vec<usize> = self.0.iter().map(|part| groups_len(part)).collect();
        let mut left_out = malformed.iter().map(|it| it.addresses.len()).sum();
        for (identity, addresses) in wanted {
            for address in addresses {
                left_out += usize::from(!self.add(identity, address, &mut used, room));
            }
        }
        while self.0.last().is_some_and(Vec::is_empty) {
            self.0.pop();
        }
        left_out
    }

    /// Adds a pod IP to an existing group of pods that has the same `identity`. If no such group
    /// has room, starts a new group in the first datagram-sized part that has room. Returns `false`
    /// if the IP fits in no part.
    fn add(
        &mut self,
        identity: &PodIdentity,
        address: IpAddr,
        used: &mut Vec<usize>,
        room: usize,
    ) -> bool {
        let address_len = encoded_len(&address);
        let group = PodGroup {
            identity: identity.clone(),
            addresses: vec![address],
        };
        let group_len = encoded_len(&group);
        for (part, used) in self.0.iter_mut().zip(used.iter_mut()) {
            let alike = part.iter_mut().find(|it| it.identity == *identity);
            if let Some(alike) = alike.filter(|_| *used + address_len <= room) {
                alike.addresses.push(address);
                *used += address_len;
                return true;
            }
        }
        let index = used.iter().position(|used| used + group_len <= room);
        let index = index.unwrap_or(used.len());
        if group_len > room || index >= usize::from(MAX_PARTS) {
            return false;
        }
        if index == used.len() {
            used.push(0);
            self.0.push(Vec::new());
        }
        used[index] += group_len;
        self.0[index].push(group);
        true
    }

    /// Returns the number of datagram-sized parts that list this node's pods.
    pub(super) fn count(&self) -> u16 {
        u16::try_from(self.0.len()).unwrap_or(MAX_PARTS)
    }

    /// Returns the part number and content of each datagram-sized part that lists this node's pods.
    pub(super) fn contents(&self) -> impl Iterator<Item = (u16, RecordContent)> {
        let contents = self.0.iter().map(|groups| RecordContent::Pods {
            groups: groups.clone(),
        });
        (MAX_PARTS..).zip(contents)
    }
}

/// Returns the encoded size of `groups` in bytes. Adding an IP can grow this size by more than the
/// IP's own size, because the group's length prefix can grow too.
fn groups_len(groups: &[PodGroup]) -> usize {
    groups.iter().map(encoded_len).sum()
}

/// Returns the number of bytes available for pod groups in each datagram-sized part of the gossip
/// record of `node`.
fn part_capacity(node: &str) -> usize {
    let highest = RecordVersion {
        incarnation: u64::MAX,
        change: u64::MAX,
    };
    let record = NodeRecord {
        name: node.to_owned(),
        part: 2 * MAX_PARTS,
        version: highest,
        instance: u64::MAX,
        started: u64::MAX,
        certificate: None,
        content: RecordContent::Pods { groups: Vec::new() },
    };
    // Reserve space for the key, signature and length prefixes, including those of up to 30 lists
    // that grow.
    MAX_RECORD.saturating_sub(encoded_len(&record) + 130)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::pods::tests::group;
    use crate::record::SignedRecord;
    use crate::record::tests::{key, record};

    /// Returns a group with one dual-stack test pod. `n` determines the pod's IPs, and `labels`
    /// determines its labels.
    fn pod(n: u16, labels: u16) -> PodGroup {
        let [high, low] = n.to_be_bytes();
        let v6 = format!("fd00:10:244::{n:x}");
        group(
            &format!("app-{labels}"),
            &[&format!("10.244.{high}.{low}"), &v6],
        )
    }

    /// Returns all pod IPs that `parts` lists, with their identities. It also asserts that each
    /// datagram-sized record part can be signed.
    fn advertised(parts: &PodParts) -> Vec<(IpAddr, PodIdentity)> {
        let mut all = Vec::new();
        for (part, content) in parts.contents() {
            let mut it = record("a", u64::MAX, u64::MAX);
            (it.part, it.content) = (part, content.clone());
            SignedRecord::new(&it, "test", &key(1)).expect("it fits");
            let RecordContent::Pods { groups } = content else {
                panic!("{content:?}")
            };
            for group in groups {
                let addresses = group.addresses.into_iter();
                all.extend(addresses.map(|it| (it, group.identity.clone())));
            }
        }
        all.sort();
        all
    }

    #[test]
    fn pods_pack_tightly_and_oversized_pods_are_omitted() {
        let mut parts = PodParts::default();
        let pods: Vec<_> = (2..252).map(|n| pod(n, n % 40)).collect();
        assert_eq!(parts.update(&pods, "a"), 0);
        assert_eq!(advertised(&parts).len(), 500);
        assert!(parts.count() <= 10, "{}", parts.count());
        // This pod's labels do not fit in a datagram.
        let mut long = pod(1, 1);
        let labels = (0..20).map(|n| (format!("key-{n}"), "v".repeat(60)));
        long.identity.labels = labels.collect();
        assert_eq!(parts.update(&[long, pod(2, 2)], "a"), 2);
        assert_eq!(advertised(&parts).len(), 2);
        assert_eq!(parts.update(&[group("1+2", &["10.244.1.2"])], "a"), 1);
        assert_eq!(parts.update(&[], "a"), 0);
        assert_eq!(parts.count(), 0);
    }

    proptest! {
        /// Checks that updating the advertised pods neither loses nor duplicates a pod, and that
        /// unchanged pods stay in the same datagram-sized record part.
        #[test]
        fn adding_a_pod_changes_at_most_two_parts(
            sets in prop::collection::vec(prop::collection::btree_map(2u16..400, 0u16..30, 0..200), 1..5),
        ) {
            let mut parts = PodParts::default();
            for set in sets {
                let pods: Vec<_> = set.iter().map(|(n, labels)| pod(*n, *labels)).collect();
                prop_assert_eq!(parts.update(&pods, "a"), 0);
                let each = pods.iter().flat_map(|it| it.addresses.iter().map(|a| (*a, it.identity.clone())));
                let mut expected: Vec<_> = each.collect();
                expected.sort();
                prop_assert_eq!(advertised(&parts), expected);
                let before = parts.clone();
                parts.update(&pods, "a");
                prop_assert_eq!(&parts, &before);
                parts.update(&[&pods[..], &[pod(1, 3)]].concat(), "a");
                let differ = parts.0.iter().zip(&before.0).filter(|(a, b)| a != b).count();
                prop_assert!(differ + parts.0.len() - before.0.len() <= 2);
                parts.update(&pods, "a");
                prop_assert_eq!(advertised(&parts).len(), 2 * pods.len());
            }
        }
    }
}
