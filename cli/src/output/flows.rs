//! Renders flows and traced packets.

use std::fmt::Write;

use viaduct_api::flows::{FlowEnd, FlowRecord, Flows, PacketRecord, UnknownFilterName};
use viaduct_daemon::report::age;
use viaduct_process::escape;

use super::table::{Column, cell, lines, optional, table};

/// Returns a message that lists the names in the user's flow filter that match no known object,
/// such as a pod or node. Returns `None` if there are no such names.
pub(crate) fn unknown_text(unknown: &[UnknownFilterName]) -> Option<String> {
    let describe = |it: &UnknownFilterName| format!("{} {}", it.kind, escape::line(&it.name));
    let names: Vec<_> = unknown.iter().map(describe).collect();
    (!names.is_empty()).then(|| format!("unknown {}", names.join(", ")))
}

/// Renders the reply to `viaduct flows` as a table.
pub(crate) fn flows_text(reply: &Flows) -> String {
    let table = flow_table(reply);
    match reply.overflow_packets {
        0 => table,
        packets => format!(
            "{table}{packets} packets were not counted since the agent started: the flow table had \
             no room\n"
        ),
    }
}

fn flow_table(reply: &Flows) -> String {
    if reply.flows.is_empty() {
        let nothing = "no matching flows in the last 5 minutes";
        return match unknown_text(&reply.unknown) {
            Some(unknown) => format!("{nothing}: {unknown}\n"),
            None => format!("{nothing}\n"),
        };
    }
    let columns: &[Column<'_, FlowRecord>] = &[
        // This column is empty, and so omitted, unless the output is cluster-wide.
        ("NODE", |it| optional(it.node.as_ref())),
        ("FROM", |it| cell(endpoint_text(&it.from))),
        ("TO", |it| cell(endpoint_text(&it.to))),
        ("SERVICE", |it| lines(&it.to.services)),
        ("PROTO", |it| cell(&it.protocol)),
        ("PACKETS", |it| {
            cell(both_ways(it.packets, it.reply_packets))
        }),
        ("BYTES", |it| cell(both_ways(it.bytes, it.reply_bytes))),
        ("RTT", |it| optional(it.round_trip_us.map(milliseconds))),
        ("IDLE", |it| cell(age(it.idle_s))),
        ("DATAPATH", |it| cell(it.datapath)),
        ("VERDICT", |it| cell(it.verdict)),
        ("REASON", |it| {
            optional(verdict_reason(it.reason.as_deref(), &it.policies))
        }),
    ];
    let mut out = table(&reply.flows, columns);
    let evicted = reply.evicted;
    if evicted > 0 {
        let _ = writeln!(
            out,
            "{evicted} older flows were evicted since the agent started"
        );
    }
    out
}

fn both_ways(request: u64, reply: u64) -> String {
    format!("{request}/{reply}")
}

/// Renders a flow as one escaped line, for `viaduct flows --follow`.
pub(crate) fn flow_line(flow: &FlowRecord) -> String {
    let mut line = format!(
        "{} {} > {} {}: {} by {}, {} packets, {} bytes",
        time_of_day(flow.last_ms * 1000, 3),
        endpoint_text(&flow.from),
        endpoint_text(&flow.to),
        flow.protocol,
        flow.verdict,
        flow.datapath,
        both_ways(flow.packets, flow.reply_packets),
        both_ways(flow.bytes, flow.reply_bytes),
    );
    if let Some(round_trip) = flow.round_trip_us {
        let _ = write!(line, ", RTT {}", milliseconds(round_trip));
    }
    if flow.closed {
        line += ", closed";
    }
    line += &reason_suffix(flow.reason.as_deref(), &flow.policies);
    escape::line(&line) + "\n"
}

/// Renders a traced packet as one escaped line.
pub(crate) fn packet_line(packet: &PacketRecord) -> String {
    let flags = packet.flags.as_deref().unwrap_or_default();
    let segments = match packet.packets {
        0 | 1 => String::new(),
        count => format!(" in {count} packets"),
    };
    let line = format!(
        "{} {} > {} {}{}{flags}, {} bytes{segments}: {}",
        time_of_day(packet.at_us, 6),
        endpoint_text(&packet.from),
        endpoint_text(&packet.to),
        packet.protocol,
        if flags.is_empty() { "" } else { " " },
        packet.bytes,
        verdict_text(packet),
    );
    escape::line(&line) + "\n"
}

/// Describes a packet's verdict, the datapath that made the decision, and the reason for the
/// verdict.
pub(crate) fn verdict_text(packet: &PacketRecord) -> String {
    let reason = reason_suffix(packet.reason.as_deref(), &packet.policies);
    format!("{} by {}{reason}", packet.verdict, packet.datapath)
}

/// Formats the result of [`verdict_reason`] as a suffix: a space, then the reason in parentheses.
/// Returns an empty string if there is no reason.
fn reason_suffix(reason: Option<&str>, policies: &[String]) -> String {
    verdict_reason(reason, policies).map_or(String::new(), |it| format!(" ({it})"))
}

/// Joins the drop reason and the names of the policies that decided the verdict. Returns `None` if
/// there is neither.
fn verdict_reason(reason: Option<&str>, policies: &[String]) -> Option<String> {
    let reason = reason.map(str::to_owned);
    let policies = (!policies.is_empty()).then(|| escape::line(&policies.join(" ")));
    let all: Vec<String> = reason.into_iter().chain(policies).collect();
    (!all.is_empty()).then(|| all.join(", "))
}

/// Formats one end of a flow as its pod name, interface name or address, in that order of
/// preference. An address has its domain name. A spoofed source is formatted as `NAME as ADDRESS`.
pub(crate) fn endpoint_text(end: &FlowEnd) -> String {
    let address = &end.address;
    let name = end.pod.as_deref().or(end.interface.as_deref());
    let port = end.port.map_or(String::new(), |it| format!(":{it}"));
    match (name, end.spoofed) {
        (None, false) if !end.domains.is_empty() => domain_text(&end.domains, &port, address),
        (None, false) if address.contains(':') && !port.is_empty() => format!("[{address}]{port}"),
        (None, false) => format!("{address}{port}"),
        (Some(name), false) => format!("{name}{port}"),
        (name, true) => {
            let name = name.or(end.node.as_deref()).unwrap_or("unknown");
            format!("{name} as {address}{port}")
        }
    }
}

/// Formats an address under its first domain name, which `port` follows.
pub(super) fn domain_text(domains: &[String], port: &str, address: &str) -> String {
    match domains {
        [] => format!("{address}{port}"),
        [name] => format!("{name}{port} ({address})"),
        [name, ..] => format!("{name}{port} ({address}, {} names)", domains.len()),
    }
}

fn milliseconds(microseconds: u64) -> String {
    format!("{}.{:02}ms", microseconds / 1000, microseconds / 10 % 100)
}

/// Formats a Unix timestamp in microseconds as UTC time of day, with `digits` decimal places.
fn time_of_day(timestamp_us: u64, digits: usize) -> String {
    let (seconds, fraction) = (
        timestamp_us / 1_000_000,
        format!("{:06}", timestamp_us % 1_000_000),
    );
    let (hours, minutes) = (seconds / 3600 % 24, seconds / 60 % 60);
    format!(
        "{hours:02}:{minutes:02}:{:02}.{}",
        seconds % 60,
        &fraction[..digits]
    )
}

#[cfg(test)]
mod tests {
    use viaduct_api::flows::{Datapath, FlowVerdict};

    use super::*;

    fn end(address: &str, port: Option<u16>) -> FlowEnd {
        FlowEnd {
            address: address.into(),
            port,
            ..FlowEnd::default()
        }
    }

    #[test]
    fn packets_and_flows_have_a_line_each() {
        let packet = PacketRecord {
            at_us: 86_399_000_042,
            from: FlowEnd {
                pod: Some("shop/web".into()),
                spoofed: true,
                ..end("10.0.0.9", Some(5))
            },
            to: end("fd00::2", Some(80)),
            protocol: "tcp".into(),
            flags: Some("S.".into()),
            packets: 3,
            bytes: 180,
            verdict: FlowVerdict::Dropped,
            reason: Some("spoofed".into()),
            datapath: Datapath::FastPath,
            ..PacketRecord::default()
        };
        assert_eq!(
            packet_line(&packet),
            "23:59:59.000042 shop/web as 10.0.0.9:5 > [fd00::2]:80 tcp S., 180 bytes in 3 packets: dropped by fast path (spoofed)\n"
        );
        let flow = FlowRecord {
            from: FlowEnd {
                interface: Some("veth-a".into()),
                ..end("10.0.0.9", None)
            },
            to: packet.to,
            protocol: "udp".into(),
            packets: 2,
            bytes: 80,
            round_trip_us: Some(1234),
            verdict: FlowVerdict::Denied,
            policies: vec!["shop/closed".into()],
            datapath: Datapath::Kernel,
            last_ms: 61_005,
            idle_s: 3,
            closed: true,
            ..FlowRecord::default()
        };
        assert_eq!(
            flow_line(&flow),
            "00:01:01.005 veth-a > [fd00::2]:80 udp: denied by kernel, 2/0 packets, 80/0 bytes, \
             RTT 1.23ms, closed (shop/closed)\n"
        );
        let text = flows_text(&Flows {
            flows: vec![flow],
            evicted: 2,
            ..Flows::default()
        });
        assert!(text.starts_with("FROM    TO "), "{text}");
        assert!(
            text.contains("  denied   shop/closed\n2 older flows were evicted"),
            "{text}"
        );
    }
}
