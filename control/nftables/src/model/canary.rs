//! Keeps protections closed while a new table's interval sets are still empty.
//!
//! Most kernels activate a transaction's rules first, and the elements of its interval sets at the
//! end of the commit (`nft_set_commit_update`, `net/netfilter/nf_tables_api.c`). For milliseconds
//! after each rewrite, a rule that denies a range therefore matches nothing. A *canary* is an
//! interval set that matches every packet, and that the transaction fills last.

use super::Name;
use super::field::Field;
use super::rule::{Rule, Statement};
use super::set::{Key, Set};
use super::value::Value;

/// A concatenation selects `pipapo`, the one set type that all those kernels fill late. For a
/// one-byte field, `nft` 1.0.6 would emit a byte swap that Linux 7.3 rejects.
const KEY: [Field; 2] = [Field::Mark; 2];

impl Set {
    /// Returns a canary, for [`Rule::before_canary`].
    pub fn canary() -> Self {
        let all = Value::range(0_u32, u32::MAX);
        let elements = [Key::new(all).and(all).element()];
        Self::new(KEY)
            .with_intervals()
            .with_elements(elements.into_iter().collect())
    }

    pub(super) fn is_canary(&self) -> bool {
        self.has_intervals && *self.key == KEY
    }
}

impl Rule {
    /// Matches while the interval sets that were created with the canary `set` may be empty.
    pub fn before_canary(self, set: impl Into<Name>) -> Self {
        self.not_in_set(KEY, set)
    }

    /// Returns whether the rule has a list with ranges, or uses a set for which `is_interval_set`
    /// holds.
    pub fn needs_intervals(&self, is_interval_set: impl Fn(&str) -> bool) -> bool {
        self.statements.iter().any(|statement| match statement {
            Statement::InList { values, .. } => values.iter().any(Value::is_range),
            Statement::InSet { set, .. } => is_interval_set(set),
            _ => false,
        })
    }
}
