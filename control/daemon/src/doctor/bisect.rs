//! Binary search for the largest packet that a path delivers.

/// Finds, by binary search, the largest packet size for which `arrives` returns true. `arrives`
/// must return true for the size `good` and false for the size `bad`.
///
/// A lost or late reply looks like a packet that is too large, so the limit is probed again.
pub fn largest_delivered(
    mut good: usize,
    bad: usize,
    mut arrives: impl FnMut(usize) -> bool,
) -> usize {
    loop {
        let mut limit = bad;
        while limit - good > 1 {
            let middle = good.midpoint(limit);
            if arrives(middle) {
                good = middle;
            } else {
                limit = middle;
            }
        }
        if limit == bad || !arrives(limit) {
            return good;
        }
        good = limit;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_largest_delivered_size() {
        for size in [100, 101, 777, 1449] {
            assert_eq!(largest_delivered(100, 1450, |it| it <= size), size);
        }
    }

    #[test]
    fn one_lost_reply_does_not_lower_the_result() {
        for lost in 0..12 {
            let mut probes = 0..;
            let arrives = |size| probes.next() != Some(lost) && size <= 1400;
            assert_eq!(largest_delivered(100, 1450, arrives), 1400);
        }
    }
}
