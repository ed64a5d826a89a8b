//! Keeps one nftables table in sync with a desired state, and knows nothing of Kubernetes. Callers
//! build a [`Table`] from typed [`Rule`]s, [`Chain`]s and [`Set`]s, which needs no I/O.
//! [`TableWriter`] diffs it against the last table that it wrote, and commits the difference as
//! netlink batches. It also restores the table when another program changes it. Start reading at
//! `model/rule.rs`, then `model/diff.rs` and `writer.rs`.

#![forbid(unsafe_code)]

mod backlog;
mod commit;
mod error;
pub mod host_forward;
mod kernel_sets;
mod model;
#[cfg(test)]
#[path = "../../../tests/common/needs.rs"]
mod needs;
mod netlink;
pub mod query;
#[cfg(test)]
mod testing;
mod writer;

pub use backlog::UPDATE_TIMEOUT;
pub use commit::LiveSets;
pub use error::NftError;
pub use kernel_sets::KernelSets;
pub use model::{
    Chain, Direction, Element, Elements, Expr, Family, Field, Hook, Key, ListSet, Name,
    RefCountedSet, Rule, Set, SourcePort, TABLE, Table, UnsupportedName, Value, Verdict,
    check_interface_name, owner, owner_comment, priority,
};
pub use viaduct_ir::RuleDrop;
pub use writer::{ReconcileUrgency, TableEvent, TableWriter, WRITE_WAIT_TIMEOUT};
