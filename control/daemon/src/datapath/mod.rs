//! The control plane's interface to the datapath: the shared router, its options and its counters.

pub(crate) mod counter_history;
pub(crate) mod options;
pub(crate) mod programmed;
pub(crate) mod shared_router;
