//! The split of a node's packets over the three datapaths.

use serde::{Deserialize, Serialize};

/// The packets that each datapath has received from pods and from other nodes. A packet counts
/// once, and a GSO or GRO packet counts as its segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatapathPackets {
    /// Packets that the eBPF fast path forwarded.
    pub fast_path: u64,
    /// Packets that workers received, including those that they dropped or punted.
    pub workers: u64,
    /// Packets that the eBPF programs passed to the kernel, including those that it dropped.
    pub kernel: u64,
}

impl DatapathPackets {
    /// Returns the increase since `before`. Saturates at zero, because counters may have been reset.
    #[must_use]
    pub const fn since(self, before: Self) -> Self {
        Self {
            fast_path: self.fast_path.saturating_sub(before.fast_path),
            workers: self.workers.saturating_sub(before.workers),
            kernel: self.kernel.saturating_sub(before.kernel),
        }
    }

    /// Returns the packets of all datapaths together.
    pub const fn total(self) -> u64 {
        self.fast_path + self.workers + self.kernel
    }

    /// Formats the share of each datapath that has packets. The shares are at least 0.1 % each,
    /// and add up to 100 %.
    pub fn shares(self) -> String {
        let total = u128::from(self.total());
        let tenths = |packets| ((u128::from(packets) * 1000 + total / 2) / total).max(1);
        let all = [
            ("fast path", self.fast_path),
            ("workers", self.workers),
            ("kernel", self.kernel),
        ];
        let used = all.into_iter().filter(|it| it.1 > 0);
        let mut shares: Vec<_> = used.map(|it| (it.0, tenths(it.1))).collect();
        let sum: u128 = shares.iter().map(|it| it.1).sum();
        let Some((_, largest)) = shares.iter_mut().max_by_key(|it| it.1) else {
            return "no packets".to_owned();
        };
        // The largest share absorbs the rounding errors.
        *largest = *largest + 1000 - sum;
        let texts =
            (shares.iter()).map(|(name, it)| format!("{}.{} % by {name}", it / 10, it % 10));
        texts.collect::<Vec<_>>().join(", ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_add_up_and_hide_no_datapath() {
        for ([fast_path, workers, kernel], expected) in [
            ([0, 0, 0], "no packets"),
            ([0, 0, u64::MAX], "100.0 % by kernel"),
            ([14, 1, 0], "93.3 % by fast path, 6.7 % by workers"),
            ([0, 1_000_000, 1], "99.9 % by workers, 0.1 % by kernel"),
            (
                [1, 1, 1],
                "33.3 % by fast path, 33.3 % by workers, 33.4 % by kernel",
            ),
        ] {
            let packets = DatapathPackets {
                fast_path,
                workers,
                kernel,
            };
            assert_eq!(packets.shares(), expected);
        }
    }
}
