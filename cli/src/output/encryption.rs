//! Renders the encryption's part of `viaduct status`.

use viaduct_api::encryption::Encryption;

/// Returns the lines, each with its title.
pub(super) fn encryption_lines(status: &Encryption) -> Vec<(&'static str, String)> {
    let mode = if status.required {
        "required"
    } else {
        "optional"
    };
    let engine = match (&*status.engine, status.survives_agent) {
        ("kernel", _) => "the kernel encrypts",
        (_, true) => "the workers encrypt, and the kernel takes over if the agent stops",
        (_, false) => {
            "the workers encrypt; the kernel has no WireGuard, so traffic between nodes stops with \
             the agent"
        }
    };
    let (port, keyed) = (status.port, status.peers);
    let nodes = keyed + status.peers_without_key;
    let mut lines = vec![
        (
            "wireguard",
            format!("{mode}, UDP port {port}, keys of {keyed} of {nodes} other nodes"),
        ),
        ("", engine.to_owned()),
        ("", format!("public key {}", status.public_key)),
    ];
    let drops = status.drops.iter().filter(|(_, count)| **count > 0);
    let drops: Vec<_> = drops
        .map(|(reason, count)| format!("{count} {reason}"))
        .collect();
    if !drops.is_empty() {
        lines.push(("", format!("dropped since the start: {}", drops.join(", "))));
    }
    lines
}
