//! Renders `viaduct status`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write;

use viaduct_api::datapaths::DatapathPackets;
use viaduct_api::interfaces::Hook;
use viaduct_api::problem::Problem;
use viaduct_api::status::{
    AfXdp, Egress, KernelFallback, Network, RecentTraffic, Status, Underlay, WithheldIp, Worker,
};
use viaduct_process::escape;

use super::dns::dns_text;
use super::encryption::encryption_lines;
use super::table::{WIDTH, cell, optional, table, wrapped, write_labeled};

pub(crate) fn status_text(reply: &Status) -> String {
    let mut out = readiness_text(reply);
    let version = viaduct_process::version::describe(&reply.version, reply.commit.as_deref());
    let node = format!("{}, viaduct {version}", reply.node);
    write_labeled(&mut out, "node", &node);
    if let Some(mode) = &reply.af_xdp {
        write_labeled(&mut out, "mode", &mode_text(mode, reply.pods));
    }
    write_labeled(&mut out, "underlay", &underlay_text(&reply.underlay));
    if !reply.features.is_empty() {
        write_labeled(&mut out, "features", &features_text(reply, true));
        write_labeled(&mut out, "", &features_text(reply, false));
    }
    for (title, text) in cluster_text(reply) {
        write_labeled(&mut out, title, &text);
    }
    if let Some(text) = addresses_text(&reply.networks) {
        write_labeled(&mut out, "addresses", &text);
    }
    if let Some(recent) = &reply.recent {
        let (traffic, drops) = recent_text(recent);
        write_labeled(&mut out, "traffic", &traffic);
        write_labeled(&mut out, "drops", &drops);
    }
    write_labeled(&mut out, "fast path", &fast_path_text(reply));
    let fallback = fallback_text(reply.kernel_fallback.as_ref());
    write_labeled(&mut out, "kernel", &fallback);
    for (title, text) in reply.encryption.iter().flat_map(encryption_lines) {
        write_labeled(&mut out, title, &text);
    }
    if let Some(dns) = &reply.dns {
        write_labeled(&mut out, "dns", &dns_text(dns));
    }
    if let Some(balancer) = &reply.load_balancer {
        let services = match balancer.services {
            1 => "1 Service has an address".to_owned(),
            count => format!("{count} Services have addresses"),
        };
        let how = reply.bgp.as_ref().map_or("", |_| " at layer 2");
        let text = format!(
            "{services}; this node announces {}{how}",
            balancer.announced.len(),
        );
        write_labeled(&mut out, "balancer", &text);
        write_withheld(&mut out, &balancer.withheld);
    }
    if let Some(egress) = &reply.egress {
        write_labeled(&mut out, "egress", &egress_text(egress, &reply.node));
    }
    if reply.bgp.as_ref().is_some_and(Vec::is_empty) {
        write_labeled(&mut out, "bgp", "no peer selects this node");
    }
    for session in reply.bgp.iter().flatten() {
        write_labeled(&mut out, "bgp", &session.to_string());
    }
    out += &not_enforced_text(reply);
    out.push('\n');
    out += &table(
        &reply.networks,
        &[
            ("NETWORK", |it| cell(&it.name)),
            ("VNI", |it| cell(it.vni)),
            ("PORT", |it| cell(it.port)),
            ("VTEP MAC", |it| cell(&it.vtep_mac)),
            ("IPV6 MAC", |it| cell(&it.vtep_mac6)),
        ],
    );
    out.push('\n');
    out + &workers_text(&reply.workers)
}

/// Counts the gateways of the egress policies, by the node that serves them.
fn egress_text(egress: &Egress, own: &str) -> String {
    let count = |node: Option<&str>| {
        let all = egress.gateways.iter();
        all.filter(|it| it.node.as_deref() == node).count()
    };
    let (here, missing) = (count(Some(own)), count(None));
    let elsewhere = egress.gateways.len() - here - missing;
    let mut text =
        format!("gateways: {here} on this node, {elsewhere} on others, {missing} without a node");
    let nodes = egress.gateways.iter().filter_map(|it| it.node.as_deref());
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_unstable();
    nodes.dedup();
    if !nodes.is_empty() {
        let _ = write!(text, "; served by {}", nodes.join(", "));
    }
    if let dropped @ 1.. = egress.exhausted_ports {
        let _ = write!(text, "; connections without a free source port: {dropped}");
    }
    text
}

/// Lists the load-balancer IPs that the node leaves to others, by reason.
fn write_withheld(out: &mut String, withheld: &[WithheldIp]) {
    const LISTED: usize = 8;
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for it in withheld {
        let state = if it.last_resort {
            "last resort"
        } else {
            "not announced"
        };
        groups
            .entry((state, &it.reason))
            .or_default()
            .push(it.address.to_string());
    }
    for ((state, reason), mut ips) in groups {
        if ips.len() > LISTED {
            let more = ips.split_off(LISTED).len();
            ips.push(format!("and {more} more"));
        }
        write_labeled(out, "", &format!("{state} ({reason}): {}", ips.join(", ")));
    }
}

/// Lists the features that are on, or those that are off.
fn features_text(reply: &Status, on: bool) -> String {
    let matching = reply.features.iter().filter(|(_, state)| **state == on);
    let names: Vec<_> = matching.map(|(name, _)| name.as_str()).collect();
    let state = if on { "on" } else { "off" };
    match &names[..] {
        [] => format!("{state}: none"),
        names => format!("{state}: {}", names.join(", ")),
    }
}

/// Returns a warning paragraph if the node does not enforce network policies, or else an empty
/// string.
fn not_enforced_text(reply: &Status) -> String {
    if reply.policies.is_some() {
        return String::new();
    }
    let cause = reply.policies_not_enforced.as_ref();
    let cause = cause.map_or_else(String::new, |it| format!(" ({it})"));
    let lines = wrapped(&format!("policies: not enforced{cause}"), WIDTH);
    format!("\n{}\n", lines.join("\n"))
}

/// Returns the status lines for peers, pods, routes, Services and policies, each as a pair of title
/// and text.
fn cluster_text(reply: &Status) -> Vec<(&'static str, String)> {
    // Formats a count with `text`, or returns an empty string if it is zero.
    let if_nonzero = |count: usize, text: fn(usize) -> String| match count {
        0 => String::new(),
        _ => text(count),
    };
    let mut lines = Vec::new();
    let peers = match reply.known_peers {
        0 => "no other nodes are known".to_owned(),
        1 => "1 other node".to_owned(),
        count => format!("{count} other nodes"),
    };
    let bad = if_nonzero(reply.unhealthy_peers, |it| {
        format!(", {it} with a problem (viaduct peers)")
    });
    lines.push(("peers", peers + &bad));
    let isolated = if_nonzero(reply.isolated, |it| {
        format!(", {it} selected by network policies (enforced or audited)")
    });
    lines.push(("pods", format!("{}{isolated}", reply.pods)));
    let mtu = if_nonzero(reply.pod_mtu.map_or(0, usize::from), |it| {
        format!(", MTU {it}")
    });
    let rejected = if_nonzero(reply.rejected, |it| {
        format!("; {it} routes or pods were rejected (viaduct peers shows why)")
    });
    let native = reply.native_routes.map(|it| format!(", {it} native"));
    let (routes, native) = (reply.routes, native.unwrap_or_default());
    lines.push(("routes", format!("{routes}{native}{mtu}{rejected}")));
    if let Some(services) = reply.services {
        let without = if_nonzero(services.without_endpoints, |it| {
            format!(", {it} without endpoints (viaduct services)")
        });
        lines.push(("services", format!("{}{without}", services.count)));
    }
    if let Some(policies) = reply.policies {
        lines.push(("policies", policies.to_string()));
    }
    lines
}

/// Renders a line that shows whether the agent is ready and, if it is not, the first problem that
/// blocks readiness. The agent's remaining problems and its informational notes follow on further
/// lines.
fn readiness_text(reply: &Status) -> String {
    let mut out = String::new();
    let write_fix = |out: &mut String, problem: &Problem| {
        if let Some(fix) = &problem.fix {
            write_labeled(out, "", &format!("To fix it: {fix}"));
        }
    };
    let problems = &reply.problems;
    let first = problems.iter().position(|it| it.not_ready);
    match first.map(|first| &problems[first]) {
        _ if reply.ready => out += "ready\n",
        None => out += "NOT READY\n",
        Some(first) => {
            for line in wrapped(&format!("NOT READY: {}", escape::line(&first.text)), WIDTH) {
                let _ = writeln!(out, "{line}");
            }
            write_fix(&mut out, first);
        }
    }
    for (index, problem) in problems.iter().enumerate() {
        if Some(index) != first {
            write_labeled(&mut out, "problem", &problem.text);
            write_fix(&mut out, problem);
        }
    }
    for note in reply.kernel_fallback.iter().flat_map(|it| &it.notes) {
        write_labeled(&mut out, "note", note);
    }
    out.push('\n');
    out
}

fn underlay_text(underlay: &Underlay) -> String {
    let interface = &underlay.interface;
    let Some(device) = &underlay.device else {
        return format!("{interface}, not attached");
    };
    let addresses: Vec<_> = underlay.addresses.iter().map(ToString::to_string).collect();
    let addresses = match &addresses[..] {
        [] => "-".to_owned(),
        all => all.join(" "),
    };
    let why = in_brackets(device.reason.as_deref());
    if device.hook == Hook::Tc {
        return format!("{interface} {addresses}, eBPF at tc{why}");
    }
    let copy = if device.zero_copy {
        "zero-copy"
    } else {
        "copy mode"
    };
    let (mode, queues) = (device.xdp.unwrap_or_default(), device.queues);
    format!("{interface} {addresses}, XDP {mode}, {queues} queue(s), {copy}{why}")
}

fn mode_text(mode: &AfXdp, pods: usize) -> String {
    let cpus: Vec<_> = mode.cpus.iter().map(ToString::to_string).collect();
    let workers = match &cpus[..] {
        [] => "not pinned".to_owned(),
        all => format!("pinned to CPU {}", all.join(", ")),
    };
    let why = in_brackets(mode.reason.as_deref());
    format!(
        "AF_XDP for {} of {pods} pods{why}; workers {workers}",
        mode.pods
    )
}

fn in_brackets(reason: Option<&str>) -> String {
    reason.map_or_else(String::new, |it| format!(" ({it})"))
}

/// Renders the number of free pod addresses in each prefix. Omits prefixes that are so large that
/// they never run out of addresses.
fn addresses_text(networks: &[Network]) -> Option<String> {
    const NEVER_FULL: u64 = 1 << 20;
    let prefixes = networks.iter().flat_map(|it| &it.pod_prefixes);
    let small = prefixes.filter(|it| it.addresses < NEVER_FULL);
    let all: Vec<_> = small
        .map(|it| format!("{} of {} are free in {}", it.free, it.addresses, it.prefix))
        .collect();
    (!all.is_empty()).then(|| all.join("; "))
}

/// Returns two status lines about the last minute of traffic. The first line shows the packet rate,
/// and the share of packets that each datapath (eBPF fast path, userspace workers or kernel)
/// handled. The second line shows the drop rate for each drop reason.
fn recent_text(recent: &RecentTraffic) -> (String, String) {
    let seconds = recent.seconds.max(1);
    let datapaths = DatapathPackets {
        fast_path: recent.fast_path,
        workers: recent.workers,
        kernel: recent.kernel,
    };
    let all = datapaths.total();
    let traffic = match all {
        0 => format!("none in the last {seconds} s"),
        _ => format!(
            "{} packets/s in the last {seconds} s: {}",
            all.div_ceil(seconds),
            datapaths.shares()
        ),
    };
    let drops = recent
        .drops
        .iter()
        .map(|(reason, packets)| (*packets, reason));
    let mut drops: Vec<_> = drops.collect();
    drops.sort_unstable_by_key(|(packets, _)| Reverse(*packets));
    let drops = drops.iter();
    let drops = drops.map(|(packets, reason)| format!("{}/s {reason}", rate(*packets, seconds)));
    let drops = match &drops.collect::<Vec<_>>()[..] {
        [] => "none".to_owned(),
        all => all.join(", "),
    };
    // Policy denials are left out because they are slow to query.
    let drops = format!(
        "{drops} in the last {seconds} s, excluding packets denied by network policies (viaduct \
         drops)"
    );
    (traffic, drops)
}

/// Formats a rate in packets per second. Rates below 10 have one decimal place. The rate is rounded
/// up, so a nonzero rate never shows as zero.
fn rate(packets: u64, seconds: u64) -> String {
    let tenths = packets.saturating_mul(10).div_ceil(seconds.max(1));
    if tenths < 100 {
        format!("{}.{}", tenths / 10, tenths % 10)
    } else {
        packets.div_ceil(seconds.max(1)).to_string()
    }
}

/// Renders the verdict counters of the eBPF programs.
fn fast_path_text(reply: &Status) -> String {
    let verdicts = &reply.ebpf;
    let dropped = verdicts.dropped();
    format!(
        "{} packets forwarded, {} to workers, {} to the kernel, {} to the kernel because no \
         worker was running, {dropped} dropped{}",
        reply.fast_path_packets,
        verdicts.redirected,
        verdicts.passed,
        verdicts.stale,
        if dropped == 0 { "" } else { " (viaduct drops)" },
    )
}

/// Renders the state of the kernel fallback and its VXLAN device.
fn fallback_text(fallback: Option<&KernelFallback>) -> String {
    let Some(KernelFallback {
        device: Some(device),
        adopted,
        problems,
        ..
    }) = fallback
    else {
        return "fallback disabled: does not forward pod traffic (kernel_fallback.enabled = false)"
            .to_owned();
    };
    let origin = if *adopted {
        "pre-existing"
    } else {
        "created by Viaduct"
    };
    let state = match problems.len() {
        0 => "ready".to_owned(),
        1 => "1 problem".to_owned(),
        n => format!("{n} problems"),
    };
    format!("VXLAN device {device}, {origin}; {state}")
}

fn workers_text(workers: &[Worker]) -> String {
    table(
        workers,
        &[
            ("WORKER", |it| cell(it.worker)),
            ("STATE", |it| cell(it.state)),
            ("LOAD %", |it| optional(it.load)),
            ("CPU", |it| optional(it.cpu)),
            ("HEARTBEAT MS", |it| optional(it.heartbeat_age_ms)),
            ("PACKETS/POLL", |it| optional(it.packets_per_iteration)),
            ("RECEIVED", |it| cell(it.rx_packets)),
            ("SENT", |it| cell(it.tx_packets)),
            ("FREE FRAMES", |it| cell(it.free_frames)),
        ],
    )
}

#[cfg(test)]
mod tests {
    use viaduct_api::status::BpfVerdicts;

    use super::*;

    fn reply(ready: bool, problems: Vec<Problem>) -> Status {
        Status {
            node: "a".into(),
            version: "1".into(),
            ready,
            problems,
            ebpf: BpfVerdicts {
                redirected: 1,
                passed: 2,
                stale: 3,
                spoofed: 4,
                malformed: 5,
                ..BpfVerdicts::default()
            },
            kernel_fallback: Some(KernelFallback {
                device: Some("viaduct.1".into()),
                ..KernelFallback::default()
            }),
            workers: vec![Worker {
                iterations: u64::MAX / 2,
                ..Worker::default()
            }],
            ..Status::default()
        }
    }

    #[test]
    fn low_rates_have_one_decimal() {
        for (packets, expected) in [(1, "0.1"), (90, "1.5"), (599, "10"), (6_001, "101")] {
            assert_eq!(rate(packets, 60), expected, "{packets}");
        }
        assert_eq!(rate(u64::MAX, 0), u64::MAX.to_string());
    }

    #[test]
    fn first_line_shows_readiness_and_the_blocking_problem() {
        let text = status_text(&reply(true, Vec::new()));
        assert!(
            text.starts_with("ready\n\nnode       a, viaduct 1\n"),
            "{text}"
        );
        let problems = vec![
            Problem {
                text: "the underlay eth0 cannot be used: it is down".into(),
                not_ready: true,
                ..Problem::default()
            },
            Problem {
                text: "a rule ".repeat(40),
                fix: Some("remove it".into()),
                ..Problem::default()
            },
        ];
        let text = status_text(&reply(false, problems));
        let first = text.lines().next();
        assert_eq!(
            first,
            Some("NOT READY: the underlay eth0 cannot be used: it is down")
        );
        assert!(text.contains("To fix it: remove it"), "{text}");
        assert!(text.contains("9 dropped"), "{text}");
        assert!(
            text.lines().all(|line| line.chars().count() <= WIDTH),
            "{text}"
        );
    }
}
