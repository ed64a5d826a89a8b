//! The contents of an nftables table as plain values. Nothing here does I/O.

mod canary;
mod counted_set;
pub(crate) mod diff;
mod field;
mod list_set;
mod ranges;
mod rule;
mod set;
mod table;
mod text;
mod value;

pub use self::counted_set::RefCountedSet;
pub use self::field::{Direction, Expr, Family, Field};
pub use self::list_set::ListSet;
pub(crate) use self::ranges::merge;
pub(crate) use self::rule::{EXPECTATION, Operator, Statement};
pub use self::rule::{Rule, SourcePort, Verdict};
pub use self::set::{Element, Elements, Key, Set};
pub(crate) use self::set::{ElementData, SetData, size_of_fields};
pub use self::table::{Chain, Hook, TABLE, Table, owner, owner_comment, priority};
pub(crate) use self::value::{DataType, big_endian};
pub use self::value::{UnsupportedName, Value, check_interface_name};

/// The name of a chain or a set.
pub type Name = std::sync::Arc<str>;
