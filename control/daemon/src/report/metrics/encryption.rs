//! Metrics of the encryption between nodes.

use viaduct_api::encryption::SessionState::{Established, Idle, NoHandshake, NoKey};

use crate::encryption::EncryptionStatus;
use crate::exposition::Metrics;

pub(super) fn encryption(all: &mut Metrics, status: &EncryptionStatus) {
    let family = all.counter(
        "viaduct_encryption_packets",
        "Packets between nodes, by how encryption handled them.",
    );
    for (outcome, count) in &status.summary.packets {
        family.set([("outcome", outcome.as_str())], *count);
    }
    let family = all.counter(
        "viaduct_encryption_dropped_packets",
        "Packets that encryption dropped, by reason.",
    );
    for (reason, count) in &status.summary.drops {
        family.set([("reason", reason.as_str())], *count);
    }
    let family = all.gauge(
        "viaduct_encryption_peers",
        "Other nodes, by the state of the WireGuard session.",
    );
    for state in [Established, Idle, NoHandshake, NoKey] {
        let nodes = status.nodes.values().filter(|it| it.session.state == state);
        family.set([("state", state.as_str())], nodes.count());
    }
}
