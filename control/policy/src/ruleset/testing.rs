//! Helpers for the unit tests.

use viaduct_ir::{PolicyPortRange, Protocol};

pub(super) fn tcp(first: u16, last: u16) -> PolicyPortRange {
    PolicyPortRange {
        protocol: Protocol::Tcp,
        first,
        last,
    }
}
