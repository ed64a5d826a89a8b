//! Renders `viaduct explain`.

use std::fmt::Write as _;

use viaduct_api::explain::{
    ArrivalReply, ExplainedDatapath, Explanation, PacketEnd, PacketVerdict, PathExplanation,
    StepKind, TunnelHeaders,
};

use super::flows::domain_text;
use super::policy_why::policy_why_text;
use super::table::{WIDTH, wrapped, write_labeled};

/// Number of hex digits per group in the dump of the outer header.
const HEX_GROUP_LEN: usize = 8;

/// Renders a packet's verdict in one line, followed by each forwarding step. If `hex` is set, the
/// text also includes a hex dump of the outer tunnel headers.
pub(crate) fn explain_text(reply: &Explanation, hex: bool) -> String {
    let mut out = format!("{}: {}\n\n", outcome(reply), packet_summary(reply));
    for step in &reply.steps {
        // The step is `ok` if only the destination node denies the packet.
        let denied_remotely = step.step == StepKind::Policy && reply.denied_by.is_some();
        let passes = step.ok && !denied_remotely;
        let no = if passes { "" } else { "NO: " };
        write_labeled(
            &mut out,
            step_title(step.step),
            &format!("{no}{}", step.text),
        );
    }
    if let Some(error) = &reply.icmp_error {
        write_labeled(&mut out, "reply", &format!("the sender receives {error}"));
    }
    write_datapath(reply, &mut out);
    if let Some(outer) = &reply.outer {
        write_labeled(&mut out, "outer", &outer_summary(outer));
    }
    if hex {
        write_labeled(&mut out, "hex", &outer_bytes(reply.outer.as_ref()));
    }
    if let Some(advice) = &reply.advice {
        out += "\n";
        for line in wrapped(advice, WIDTH) {
            let _ = writeln!(out, "{line}");
        }
    }
    let stopped = reply.verdict == PacketVerdict::Rejected || reply.denied_by.is_some();
    if let Some(policy) = reply.policy.as_ref().filter(|it| stopped && !it.allowed) {
        // Skip the first line, which repeats the connection.
        let text = policy_why_text(policy);
        out += text.split_once('\n').map_or("", |(_, rest)| rest);
    }
    out
}

/// Renders the explanations from a packet's source node and, if present, its destination node.
pub(crate) fn explain_both_text(reply: &PathExplanation, hex: bool) -> String {
    let sent = explain_text(&reply.sent, hex);
    let mut out = format!("On node {}, the source:\n\n{sent}", reply.node);
    if let Some(arrival) = &reply.arrives {
        let text = match &arrival.explained {
            ArrivalReply::Failed { error } => format!("no response: {error}\n"),
            ArrivalReply::Explained(explanation) => explain_text(explanation, hex),
        };
        let node = &arrival.node;
        let _ = write!(out, "\nOn node {node}, the destination:\n\n{text}");
    }
    out
}

const fn step_title(kind: StepKind) -> &'static str {
    match kind {
        StepKind::Dns => "DNS",
        StepKind::Service => "service",
        StepKind::Frame => "frame",
        StepKind::Source => "source",
        StepKind::Rate => "bandwidth",
        StepKind::Policy => "policy",
        StepKind::Route => "route",
        StepKind::NextHop => "next hop",
        StepKind::HopLimit => "TTL",
        StepKind::Size => "size",
        StepKind::Memif => "memif",
        StepKind::Other => "other",
    }
}

/// Returns whether a network policy on the replying node denies the packet. The verdict alone is
/// ambiguous, because it is `Rejected` both for a policy denial and for a Service without endpoints.
fn is_denied(reply: &Explanation) -> bool {
    let mut steps = reply.steps.iter();
    steps.any(|it| it.step == StepKind::Policy && !it.ok)
}

fn outcome(reply: &Explanation) -> String {
    let verdict = match reply.verdict {
        _ if is_denied(reply) => "denied",
        PacketVerdict::Delivered => "delivered",
        PacketVerdict::Sent => "sent",
        PacketVerdict::Fragmented => "sent in fragments",
        PacketVerdict::Kernel => "passed to the kernel",
        PacketVerdict::Dropped => "dropped",
        PacketVerdict::Rejected => "refused",
        PacketVerdict::Unknown => "unknown verdict",
    };
    let mut text = verdict.to_owned();
    if let Some(reason) = &reply.reason {
        let _ = write!(text, ", {reason}");
    }
    if let Some(node) = &reply.denied_by {
        let _ = write!(text, ", then denied by node {node}");
    }
    text
}

/// Describes the packet's source, destination, protocol and size.
fn packet_summary(reply: &Explanation) -> String {
    let (Some(from), Some(to)) = (&reply.from, &reply.to) else {
        return "a frame with no parsable packet".to_owned();
    };
    let mut text = format!("{} to {}", end_text(from), end_text(to));
    match reply.protocol {
        Some(protocol) => {
            let _ = write!(text, ", {protocol}");
        }
        None => text += ", another protocol",
    }
    if let Some(port) = reply.port {
        let _ = write!(text, " port {port}");
    }
    if let Some(size) = reply.size {
        let _ = write!(text, ", {size} bytes");
    }
    text
}

fn end_text(end: &PacketEnd) -> String {
    let address = &end.address;
    match (end.pod.as_ref().or(end.interface.as_ref()), &end.node) {
        (Some(name), _) => format!("{name} ({address})"),
        (None, Some(node)) => format!("{address} on node {node}"),
        (None, None) => domain_text(&end.domains, "", address),
    }
}

/// Appends to `out` which datapath handles the packet: the eBPF fast path, a userspace worker or
/// the kernel. Also appends the reason why the packet cannot take a faster datapath.
fn write_datapath(reply: &Explanation, out: &mut String) {
    let datapath = match reply.datapath {
        ExplainedDatapath::FastPath => "the fast path (eBPF at tc)",
        ExplainedDatapath::Workers => "a worker",
        ExplainedDatapath::Kernel => "the kernel",
    };
    let title = match reply.verdict {
        _ if is_denied(reply) => "denied by",
        PacketVerdict::Dropped => "dropped by",
        PacketVerdict::Rejected => "refused by",
        _ => "handled by",
    };
    let why = (reply.datapath_reason.as_ref()).filter(|_| reply.verdict != PacketVerdict::Rejected);
    // The reason explains the choice of datapath, and must not read as the reason for a drop.
    let why = why.map(|why| match reply.verdict {
        PacketVerdict::Dropped => format!(", which handles the packet because {why}"),
        _ => format!(", because {why}"),
    });
    write_labeled(
        out,
        title,
        &format!("{datapath}{}", why.unwrap_or_default()),
    );
}

/// Describes the outer IP, UDP and VXLAN headers in one line.
fn outer_summary(outer: &TunnelHeaders) -> String {
    format!(
        "{} port {} to {} port {}, VXLAN, VNI {}",
        outer.source, outer.source_port, outer.destination, outer.port, outer.vni,
    )
}

/// Returns the outer headers as groups of hex digits. If there are no outer headers, returns the
/// reason instead.
fn outer_bytes(outer: Option<&TunnelHeaders>) -> String {
    let Some(outer) = outer else {
        return "no outer headers: neither the fast path nor a worker encapsulates it".to_owned();
    };
    let groups = outer.bytes.as_bytes().chunks(HEX_GROUP_LEN);
    let groups = groups.map(String::from_utf8_lossy);
    groups.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use viaduct_api::explain::Step;

    use super::*;

    #[test]
    fn bytes_are_printed_only_on_request() {
        let sent = Explanation {
            verdict: PacketVerdict::Sent,
            outer: Some(TunnelHeaders {
                bytes: "0200000008004500".to_owned(),
                ..TunnelHeaders::default()
            }),
            ..Explanation::default()
        };
        assert!(!explain_text(&sent, false).contains("02000000"));
        assert!(explain_text(&sent, true).contains("02000000 08004500"));
        let local = Explanation {
            verdict: PacketVerdict::Delivered,
            ..Explanation::default()
        };
        assert!(explain_text(&local, true).contains("no outer headers"));
    }

    #[test]
    fn a_policy_denies_and_a_service_refuses() {
        for (kind, word) in [(StepKind::Policy, "denied"), (StepKind::Service, "refused")] {
            let reply = Explanation {
                verdict: PacketVerdict::Rejected,
                steps: vec![Step {
                    step: kind,
                    ok: false,
                    text: String::new(),
                }],
                ..Explanation::default()
            };
            let text = explain_text(&reply, false);
            assert!(text.starts_with(word), "{text}");
            assert!(text.contains(&format!("{word} by")), "{text}");
        }
    }
}
