//! Source files of other crates, compiled a second time. Their parsers are private, and a
//! dependency on the daemon or the ingress would add minutes to the fuzzer's build.
#![allow(
    dead_code,
    unreachable_pub,
    reason = "the targets use a part of each file"
)]

#[path = "../../../../control/cni/src/environment.rs"]
pub(crate) mod environment;
#[path = "../../../../control/cni/src/netconf.rs"]
pub(crate) mod netconf;
#[path = "../../../../control/cni/src/output.rs"]
pub(crate) mod output;
#[path = "../../../../control/cni/src/parse.rs"]
pub(crate) mod parse;

#[path = "../../../../control/balancer/src/packets.rs"]
pub(crate) mod packets;

#[path = "../../../../control/dns/src/counters.rs"]
pub(crate) mod counters;
#[path = "../../../../control/dns/src/decode.rs"]
pub(crate) mod decode;
#[path = "../../../../control/dns/src/encode.rs"]
pub(crate) mod encode;
#[path = "../../../../control/dns/src/query.rs"]
pub(crate) mod query;

#[path = "../../../../control/daemon/src/state/checkpoint/mod.rs"]
pub(crate) mod checkpoint;
#[path = "../../../../control/daemon/src/util/files.rs"]
pub(crate) mod files;
#[path = "../../../../control/daemon/src/load_balancer/lease_file.rs"]
pub(crate) mod lease_file;

#[path = "../../../../ingress/src/proxy_header/wire.rs"]
pub(crate) mod proxy_header;
