//! Tests of the workers and their AF_XDP sockets.

mod allocations;
mod annotation;
mod checksums;
mod cold;
mod distribution;
mod fairness;
mod fragments;
mod generic_xdp;
mod handover;
mod known_flows;
mod leases;
mod mode;
mod nic_options;
mod parts;
mod queues;
mod reinjection;
mod rig;
mod starvation;
mod umem_leaks;
mod zero_copy;
