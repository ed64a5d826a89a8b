//! Tests of the workers and their AF_XDP sockets.

mod allocations;
mod cold;
mod fairness;
mod generic_xdp;
mod known_flows;
mod queues;
mod umem_growth;
mod umem_leaks;
mod zero_copy;
