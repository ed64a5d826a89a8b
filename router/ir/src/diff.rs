//! Computes the differences between persistent ordered maps. A clone shares its structure with the
//! original, so cloning is free, and the cost of a comparison depends only on how much the maps
//! differ.

use imbl::ordmap::{DiffItem, OrdMap};

/// Returns the keys whose entries differ between two maps, in key order. Each item holds the key,
/// the old value and the new value.
pub fn changes<'a, K: Ord, V: PartialEq>(
    before: &'a OrdMap<K, V>,
    after: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, Option<&'a V>, Option<&'a V>)> {
    before.diff(after).map(|item| match item {
        DiffItem::Add(key, new) => (key, None, Some(new)),
        DiffItem::Remove(key, old) => (key, Some(old), None),
        DiffItem::Update {
            old: (key, old),
            new: (_, new),
        } => (key, Some(old), Some(new)),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Checks that the diff of two maps reports exactly the entries that changed. The `imbl` crate
    /// skips the subtrees that the maps share, and this test verifies that nothing else is skipped.
    #[test]
    fn diff_reports_exactly_the_changes() {
        let mut rng = StdRng::seed_from_u64(7);
        let mut map: OrdMap<u16, u8> = (0..3_000_u16).map(|key| (key * 2, 0_u8)).collect();
        for _ in 0..2_000 {
            let before = map.clone();
            for _ in 0..rng.random_range(0..20) {
                let key = rng.random_range(0..6_000);
                if rng.random() {
                    map.insert(key, rng.random_range(0..3));
                } else {
                    map.remove(&key);
                }
            }
            let mut replayed: BTreeMap<u16, u8> = before.iter().map(|(k, v)| (*k, *v)).collect();
            for (key, old, new) in changes(&before, &map) {
                assert_ne!(old, new);
                assert_eq!(replayed.get(key), old);
                match new {
                    Some(new) => replayed.insert(*key, *new),
                    None => replayed.remove(key),
                };
            }
            assert!(replayed.iter().eq(map.iter()));
            assert_eq!(before == map, changes(&before, &map).next().is_none());
        }
    }
}
