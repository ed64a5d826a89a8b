//! Reports on the encryption between nodes.

use viaduct_api::encryption::SessionState;
use viaduct_api::peers::Peers;

use super::ReportView;
use crate::problem::{NodeProblem, Subject, summarize};

const SUBJECT: Subject = Subject::Encryption;

/// Reports this node's faults, and the nodes with which encryption does not work.
pub(super) fn problems(view: &ReportView<'_>) -> Vec<NodeProblem> {
    let Some(status) = &view.encryption else {
        return Vec::new();
    };
    let faults = status.faults.iter().map(|text| {
        let fix = "Viaduct retries every second; if this lasts, restart it";
        NodeProblem::serious(SUBJECT, text.clone(), Some(fix.to_owned()))
    });
    let lost_key = status.key_holder.as_ref().map(|holder| {
        let text = format!("node {holder} had this node's key first, so other nodes ignore it");
        let fix = "run `viaduct encryption rotate` here";
        NodeProblem::serious(SUBJECT, text, Some(fix.to_owned()))
    });
    let nodes = || status.nodes.iter();
    let keyless = nodes().filter_map(|(name, node)| {
        let fix =
            "give each node [encryption] (chart value encryption.enabled) and a key of its own";
        Some((format!("{name}: {}", node.no_key.as_ref()?), fix.to_owned()))
    });
    let effect = if status.summary.required {
        "nodes have no WireGuard key, so pod traffic to them is dropped"
    } else {
        "nodes have no WireGuard key, so pod traffic to them is not encrypted"
    };
    let waiting = nodes().filter(|(_, it)| it.session.state == SessionState::NoHandshake);
    let waiting = waiting.map(|(name, _)| {
        let port = status.summary.port;
        let fix = format!(
            "allow UDP port {port} between the nodes, and check that `viaduct peers` there shows this \
             node with a key"
        );
        (name.clone(), fix)
    });
    let total = status.nodes.len();
    let ports = &status.unknown_host_ports;
    let unknown = (status.summary.required && total > 0 && !ports.is_empty()).then(|| {
        let text = format!(
            "other nodes cannot learn of {} hostPorts, so their hosts' plaintext is dropped: {:?}",
            ports.len(),
            &ports[..ports.len().min(8)]
        );
        let fix = "list them as `host_ports` in [encryption] on all nodes";
        NodeProblem::minor(SUBJECT, text, Some(fix.to_owned()))
    });
    faults
        .chain(lost_key)
        .chain(unknown)
        .chain(summarize(SUBJECT, effect, total, keyless))
        .chain(summarize(
            SUBJECT,
            "nodes do not complete the WireGuard handshake",
            total,
            waiting,
        ))
        .collect()
}

/// Adds each peer's session to the reply to `viaduct peers`.
pub(crate) fn with_sessions(view: &ReportView<'_>, mut reply: Peers) -> Peers {
    for peer in &mut reply.peers {
        let node = view
            .encryption
            .as_ref()
            .and_then(|it| it.nodes.get(&peer.node));
        peer.encryption = node.map(|it| it.session.clone());
    }
    reply
}
