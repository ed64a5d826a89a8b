//! Lists of address or port ranges.
//!
//! An interval set is empty for a moment after its rule becomes active (see `canary.rs`). A short
//! list therefore becomes comparisons, which need no set.

use super::value::{DataType, Value, big_endian};

/// Returns the merged `values`, if they would need an interval set and number at most `limit`.
pub(super) fn comparable(values: &[Value], limit: usize) -> Option<Vec<Value>> {
    use DataType::{Ipv4Address, Ipv6Address, Port};
    let data_type = values.iter().find(|it| it.is_range())?.data_type();
    let is_ordered = matches!(data_type, Ipv4Address | Ipv6Address | Port)
        && values.iter().all(|it| it.data_type() == data_type);
    let merged = is_ordered.then(|| merge(values.to_vec()));
    merged.filter(|it| it.len() <= limit)
}

/// Sorts `ranges`, and joins those that overlap or touch.
pub(crate) fn merge(mut ranges: Vec<Value>) -> Vec<Value> {
    ranges.sort_unstable_by_key(|it| big_endian(it.first()));
    ranges.dedup_by(|next, range| {
        let touches = big_endian(next.first()).saturating_sub(1) <= big_endian(range.last());
        if touches && next.last() > range.last() {
            *range = Value::range(*range, *next);
        }
        touches
    });
    ranges
}

/// Returns the range between two merged ranges.
pub(super) fn gap(below: Value, above: Value) -> Value {
    let data_type = below.data_type();
    let [first, last] = [big_endian(below.last()) + 1, big_endian(above.first()) - 1]
        .map(|it| Value::new(data_type, &it.to_be_bytes()[16 - data_type.size()..]));
    Value::range(first, last)
}
