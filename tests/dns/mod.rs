//! Tests of cluster DNS.

mod dns_restarts;
mod domain_policies;
mod proxy;
mod queries;
