//! Small helpers that depend on no other part of the agent.

pub(crate) mod files;
pub(crate) mod host_addresses;
pub(crate) mod icmp_echo;
pub(crate) mod problem_list;
pub(crate) mod ttl_cache;
pub(crate) mod watch;
