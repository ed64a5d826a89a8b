//! Tests of pods that reach the workers through memif.

mod bad_clients;
mod clients;
mod commands;
mod diagnostics;
mod forwarding;
mod lifecycle;
mod oversized;
mod protections;
mod protocols;
mod queues;
mod raw_client;
mod rig;
