//! Egress rules with domain names.
//!
//! [`DnsPlanner`] decides whose queries pass through the agent's DNS proxy. [`LearnedAddresses`]
//! turns the responses into the elements of the nftables sets that such rules look up.

mod learned;
mod planner;
#[cfg(test)]
mod tests;

pub use self::learned::{DomainLists, LearnedAddress, LearnedAddresses, Limit, Limits};
pub use self::planner::DnsPlanner;
