//! Invariant checks for fuzzing the datapath, gossip and the merge of route sources.
//!
//! Each invariant is defined once, here. Inputs come from the fuzzer (`./dev fuzz`), its saved
//! corpus (tests/corpus.rs) and property-test generators (tests/shapes.rs, tests/messages.rs).
//! Start reading at [`forward::check`]. The targets for parsers are in `parsers/`.
#![forbid(unsafe_code)]

pub mod decode;
pub mod fast_path;
#[path = "../../../router/tests/fixture/mod.rs"]
pub mod fixture;
pub mod forward;
pub mod gossip;
pub mod nat;
pub mod native;
#[path = "../../common/needs.rs"]
mod needs;
#[cfg(test)]
mod policy_tests;
pub mod sources;
