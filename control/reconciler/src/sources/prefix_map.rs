//! A map from IP prefixes to their owners.

use std::collections::BTreeMap;

use ipnet::IpNet;

/// Maps the prefixes of a network to their owners. The stored prefixes that come from nodes'
/// announcements never overlap.
#[derive(Clone, Debug)]
pub(super) struct PrefixMap<O>(BTreeMap<IpNet, O>);

impl<O> Default for PrefixMap<O> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

/// The result of splitting a prefix that one owner claims. It lists the sub-prefixes that are
/// available to that owner, and the overlapping prefixes that belong to other owners.
#[derive(Debug)]
pub(super) struct PrefixSplit<O> {
    /// The available pieces, disjoint and sorted.
    pub(super) pieces: Vec<IpNet>,
    /// The overlapping prefixes that belong to other owners. Each prefix is paired with its owner.
    pub(super) taken: Vec<(IpNet, O)>,
}

/// A limit on how many more pieces can be produced by splitting prefixes.
#[derive(Debug)]
pub(super) struct SplitBudget(pub(super) usize);

impl SplitBudget {
    fn take(&mut self) -> Option<()> {
        self.0 = self.0.checked_sub(1)?;
        Some(())
    }
}

impl<O: Copy + PartialEq> PrefixMap<O> {
    /// Assigns `prefix`, which must have no host bits set, to `owner`.
    pub(super) fn insert(&mut self, prefix: IpNet, owner: O) {
        self.0.insert(prefix, owner);
    }

    /// Assigns `piece` to `owner`, replacing any entries inside it.
    pub(super) fn fill(&mut self, piece: IpNet, owner: O) {
        let inside: Vec<_> = self.within(piece).map(|(prefix, _)| prefix).collect();
        for prefix in inside {
            self.0.remove(&prefix);
        }
        self.0.insert(piece, owner);
    }

    /// Returns the longest entry that contains or equals `prefix`.
    pub(super) fn covering(&self, prefix: IpNet) -> Option<(IpNet, O)> {
        self.supernets(prefix).next()
    }

    /// Iterates over the entries that contain or equal `prefix`, longest first.
    fn supernets(&self, prefix: IpNet) -> impl Iterator<Item = (IpNet, O)> {
        std::iter::successors(Some(prefix), IpNet::supernet)
            .filter_map(|prefix| Some((prefix, *self.0.get(&prefix)?)))
    }

    /// Iterates over the entries that are inside or equal to `prefix`.
    pub(super) fn within(&self, prefix: IpNet) -> impl Iterator<Item = (IpNet, O)> {
        // Keys sort by first address and then by length, so the contained prefixes follow directly.
        let after = self.0.range(prefix..);
        after
            .take_while(move |(after, _)| prefix.contains(*after))
            .map(|(prefix, owner)| (*prefix, *owner))
    }

    /// Iterates over all prefixes and their owners, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (IpNet, O)> {
        self.0.iter().map(|(prefix, owner)| (*prefix, *owner))
    }

    /// Splits `prefix` into the sub-prefixes that do not belong to any owner other than `me`. The
    /// result has no sub-prefixes if `me` already owns the whole prefix. Returns `None` if there
    /// would be more sub-prefixes than `budget` allows.
    pub(super) fn free_pieces(
        &self,
        prefix: IpNet,
        me: O,
        budget: &mut SplitBudget,
    ) -> Option<PrefixSplit<O>> {
        let mut free = PrefixSplit {
            pieces: Vec::new(),
            taken: Vec::new(),
        };
        if let Some(other) = self.supernets(prefix).find(|(_, owner)| *owner != me) {
            free.taken.push(other);
        } else if self.covering(prefix).is_none() {
            self.split(prefix, me, &mut free, budget)?;
        }
        Some(free)
    }

    fn split(
        &self,
        net: IpNet,
        me: O,
        free: &mut PrefixSplit<O>,
        budget: &mut SplitBudget,
    ) -> Option<()> {
        match self.within(net).find(|(_, owner)| *owner != me) {
            None => {
                budget.take()?;
                free.pieces.push(net);
            }
            Some((hit, owner)) if hit == net => free.taken.push((hit, owner)),
            Some(_) => {
                let length = net.prefix_len().saturating_add(1);
                for half in net.subnets(length).into_iter().flatten() {
                    self.split(half, me, free, budget)?;
                }
            }
        }
        Some(())
    }
}

/// Returns the intersection of `prefix` with `all`, as disjoint prefixes.
pub(super) fn intersect(prefix: IpNet, all: &[IpNet]) -> Vec<IpNet> {
    if all.iter().any(|one| one.contains(&prefix)) {
        return vec![prefix];
    }
    let mut inside: Vec<_> = (all.iter().copied())
        .filter(|one| prefix.contains(one))
        .collect();
    inside.sort_unstable();
    // A prefix sorts before those that it contains.
    let mut kept: Vec<IpNet> = Vec::new();
    for one in inside {
        if kept.last().is_none_or(|before| !before.contains(&one)) {
            kept.push(one);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::net::Ipv4Addr;

    fn net(last: u8, length: u8) -> IpNet {
        IpNet::new(Ipv4Addr::new(10, 0, 0, last).into(), length)
            .expect("at most 32")
            .trunc()
    }

    fn any_net() -> impl Strategy<Value = IpNet> {
        (any::<u8>(), 22u8..=32).prop_map(|(last, length)| net(last, length))
    }

    proptest! {
        /// Checks, address by address, that the free sub-prefixes of a requested prefix cover
        /// exactly the addresses that belong to no other owner.
        #[test]
        fn free_pieces_exclude_other_owners(
            taken in prop::collection::vec((any_net(), 0u8..3), 0..8), asked in any_net()
        ) {
            let mut space = PrefixMap::default();
            for (prefix, owner) in &taken {
                let free = space.free_pieces(*prefix, *owner, &mut SplitBudget(1000)).expect("few");
                for piece in free.pieces {
                    space.fill(piece, *owner);
                }
            }
            let free = space.free_pieces(asked, 0, &mut SplitBudget(1000)).expect("few");
            for last in 0..=255 {
                let address = net(last, 32);
                let owner = space.covering(address).map(|(_, owner)| owner);
                let holders = space.iter().filter(|(prefix, _)| prefix.contains(&address)).count();
                prop_assert!(holders <= 1);
                // The first claimant wins.
                let first = taken.iter().find(|(prefix, _)| prefix.contains(&address));
                prop_assert_eq!(owner, first.map(|(_, owner)| *owner));
                let pieces = free.pieces.iter().filter(|piece| piece.contains(&address)).count();
                let others = asked.contains(&address) && owner.is_some_and(|owner| owner != 0);
                let lost = free.taken.iter().any(|(prefix, _)| prefix.contains(&address));
                prop_assert!(!others || lost);
                let known = space.covering(asked).is_some();
                let mine = asked.contains(&address) && !others && !known;
                prop_assert_eq!(pieces, usize::from(mine));
            }
        }
    }

    #[test]
    fn splitting_stops_at_the_budget() {
        let mut space = PrefixMap::default();
        space.insert(net(1, 32), 1);
        let whole = net(0, 24);
        assert_eq!(
            space
                .free_pieces(whole, 0, &mut SplitBudget(8))
                .expect("8")
                .pieces
                .len(),
            8
        );
        assert!(space.free_pieces(whole, 0, &mut SplitBudget(7)).is_none());
    }

    #[test]
    fn intersection_drops_nested_prefixes() {
        let wide = net(0, 24);
        assert_eq!(intersect(net(7, 32), &[wide]), [net(7, 32)]);
        let list = [net(0, 25), net(0, 32), net(128, 26)];
        assert_eq!(intersect(wide, &list), [net(0, 25), net(128, 26)]);
        assert_eq!(intersect(net(200, 32), &list), []);
    }
}
