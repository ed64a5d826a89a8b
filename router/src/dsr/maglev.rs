//! Maglev consistent hashing (Eisenbud et al., "Maglev: A Fast and Reliable Software Network Load
//! Balancer", NSDI 2016, section 3.4). All nodes compute the same table from the same backends.
//! When a backend is added or removed, few flows move between the other backends.
//!
//! Adding or removing a backend remaps its share of the flows, and under 4% of the others. At 11
//! and 82 backends the table grows, which remaps nearly all flows. An open flow keeps its backend
//! if it keeps entering through the same node.

use std::net::IpAddr;

use crate::bpf::to_mapped_octets;

/// The possible sizes of a Maglev lookup table. Each size is prime, so that every backend's
/// permutation visits all slots. The Maglev paper uses 65,537. There are only a few sizes, because
/// resizing a table remaps all flows.
const SIZES: [u32; 3] = [1021, 8191, 65_537];
/// The minimum number of table slots per backend. It keeps the backends' shares of the table within
/// 1% of each other. The minimum does not apply to the largest table size.
const MIN_SLOTS_PER_BACKEND: usize = 100;

pub(super) fn table_size(members: usize) -> u32 {
    let [.., largest] = SIZES;
    let enough = |size: &u32| *size as usize >= members.saturating_mul(MIN_SLOTS_PER_BACKEND);
    SIZES.into_iter().find(enough).unwrap_or(largest)
}

/// Builds the Maglev table, which maps each slot to an index into `members`. All nodes must pass
/// the members in the same order. Only the first 65,536 members get slots.
pub(super) fn build_table(members: &[IpAddr]) -> Vec<u16> {
    let size = table_size(members.len());
    let mut sequences: Vec<MaglevPermutation> = members
        .iter()
        .map(|it| MaglevPermutation::new(*it, size))
        .collect();
    sequences.truncate(usize::from(u16::MAX) + 1);
    let mut table = vec![None; size as usize];
    let mut free_slots = if sequences.is_empty() { 0 } else { size };
    while free_slots > 0 {
        for (index, sequence) in (0..=u16::MAX).zip(&mut sequences) {
            let free = loop {
                let slot = sequence.next_slot(size) as usize;
                if table[slot].is_none() {
                    break slot;
                }
            };
            table[free] = Some(index);
            free_slots -= 1;
            if free_slots == 0 {
                break;
            }
        }
    }
    table.into_iter().flatten().collect()
}

/// The order in which a backend claims table slots.
struct MaglevPermutation {
    at: u32,
    step: u32,
}

impl MaglevPermutation {
    fn new(member: IpAddr, size: u32) -> Self {
        let bits = u128::from_be_bytes(to_mapped_octets(member));
        let below = |hash: u64, end: u32| u32::try_from(hash % u64::from(end)).unwrap_or(0);
        Self {
            at: below(hash(bits, 1), size),
            step: below(hash(bits, 2), size - 1) + 1,
        }
    }

    fn next_slot(&mut self, size: u32) -> u32 {
        let slot = self.at;
        self.at = (slot + self.step) % size;
        slot
    }
}

/// Hashes both halves of an address with `SplitMix64` (Steele, Lea, Flood, OOPSLA 2014). The result
/// must be the same on every node and in every version.
#[expect(clippy::cast_possible_truncation, reason = "one half each time")]
const fn hash(bits: u128, seed: u64) -> u64 {
    mix(mix(seed ^ (bits >> 64) as u64) ^ bits as u64)
}

const fn mix(word: u64) -> u64 {
    let word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn members(count: u32) -> Vec<IpAddr> {
        (0..count)
            .map(|n| Ipv4Addr::from(0x0af4_0000 + 7 * n).into())
            .collect()
    }

    fn shares(table: &[u16], members: usize) -> Vec<usize> {
        let mut shares = vec![0; members];
        for index in table {
            shares[usize::from(*index)] += 1;
        }
        shares
    }

    #[test]
    fn shares_are_equal_and_sizes_are_primes() {
        assert!(build_table(&[]).is_empty());
        assert!(build_table(&members(1)).iter().all(|place| *place == 0));
        for (count, size) in [(1, 1021), (10, 1021), (11, 8191), (1000, 65_537u32)] {
            let divisors = (2..size).take_while(|it| it * it <= size);
            assert!(!divisors.into_iter().any(|it| size.is_multiple_of(it)));
            let table = build_table(&members(count));
            assert_eq!(table.len(), size as usize);
            let shares = shares(&table, count as usize);
            let (least, most) = (shares.iter().min(), shares.iter().max());
            assert!(most.unwrap() - least.unwrap() <= 1, "{least:?} {most:?}");
        }
    }

    /// Returns how many flows out of 10,000 move from one remaining backend to another when a
    /// backend is removed from `all`. The function tries removing a few different backends and
    /// returns the worst result. Adding a backend changes the same table slots as removing it, so
    /// the result covers additions too.
    fn moved(all: &[IpAddr]) -> usize {
        const SAMPLES: usize = 5;
        let before = build_table(all);
        let parts = (0..SAMPLES).map(|n| {
            let gone = n * all.len() / SAMPLES;
            let mut left = all.to_vec();
            left.remove(gone);
            let after = build_table(&left);
            assert_eq!(before.len(), after.len());
            let others = (before.iter().zip(&after)).filter(|(was, _)| usize::from(**was) != gone);
            let moved =
                others.filter(|(was, is)| all[usize::from(**was)] != left[usize::from(**is)]);
            10_000 * moved.count() / before.len()
        });
        parts.max().unwrap_or(0)
    }

    /// Checks that adding or removing one backend moves only a few flows between the other
    /// backends. For comparison, section 5.3 of the Maglev paper reports that removing one of 1,000
    /// backends moves less than 2% of the other backends' slots. The results of this test are
    /// summarised in this module's header.
    #[test]
    fn backend_change_moves_few_other_flows() {
        for (count, most) in [(10, 400), (80, 300), (100, 100), (1000, 100)] {
            let all = members(count);
            let (slots, moved) = (table_size(all.len()), moved(&all));
            let own = 10_000 / count;
            println!(
                "{count} members, {slots} slots: of 10,000 flows, {own} are the member's, and {moved} others move"
            );
            assert!(moved < most, "{count}: {moved}");
        }
    }
}
