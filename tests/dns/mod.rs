//! Tests of cluster DNS.

mod dns_restarts;
mod queries;
