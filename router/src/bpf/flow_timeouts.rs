//! The idle timeouts of the flow table's entries, which follow the host's conntrack sysctls.

use std::fs;

use viaduct_ir::Protocol;

use super::flow_entry::{END_DONE, END_FIN, END_OPEN, END_RESET, END_SYN, FlowEntry};

pub(super) const SECOND_NS: u64 = 1_000_000_000;
/// The duration after which conntrack takes a UDP flow for a stream.
pub(super) const UDP_STREAM_NS: u64 = 2 * SECOND_NS;
/// The fixed timeouts. The last two must match `router/bpf/flow/flow_table.h`.
const UNOWNED_CLOSED: u32 = 2;
const UNOWNED: u32 = 4;
const NAT: u32 = 60;
/// kube-proxy raises the timeout of half-closed connections to this.
const MIN_HALF_CLOSED: u32 = 3600;

/// Reads the sysctl `nf_conntrack_NAME`.
pub(super) fn conntrack_sysctl(name: &str) -> Option<u32> {
    let text = fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}"));
    text.ok()?.trim().parse().ok()
}

/// Conntrack's timeouts, in seconds.
#[derive(Clone, Copy)]
pub(super) struct FlowTimeouts {
    pub(super) udp: u32,
    pub(super) udp_stream: u32,
    pub(super) sctp: u32,
    pub(super) established: u32,
    handshake: u32,
    half_closed: u32,
    closing: u32,
    closed: u32,
    reset: u32,
}

impl FlowTimeouts {
    /// Reads the sysctls. Without conntrack, they have its defaults.
    pub(super) fn read() -> Self {
        let read = |name, default| conntrack_sysctl(name).unwrap_or(default);
        Self {
            udp: read("udp_timeout", 30),
            udp_stream: read("udp_timeout_stream", 120),
            sctp: read("sctp_timeout_established", 210),
            established: read("tcp_timeout_established", 432_000),
            handshake: read("tcp_timeout_syn_sent", 120),
            half_closed: read("tcp_timeout_close_wait", 0).max(MIN_HALF_CLOSED),
            closing: read("tcp_timeout_fin_wait", 120),
            closed: read("tcp_timeout_time_wait", 120),
            reset: read("tcp_timeout_close", 10),
        }
    }

    pub(super) fn has_expired(&self, protocol: u8, entry: &FlowEntry, now_ns: u64) -> bool {
        let seconds = if protocol == Protocol::Tcp.number() {
            self.of_connection(entry)
        } else {
            self.of_datagrams(protocol, entry)
        };
        now_ns.saturating_sub(entry.last_active_ns()) > u64::from(seconds) * SECOND_NS
    }

    fn of_connection(&self, entry: &FlowEntry) -> u32 {
        let own = match entry.states() {
            [_, END_DONE | END_RESET] if entry.owner == 0 => UNOWNED_CLOSED,
            [_, END_RESET] if entry.direct_state == 0 => self.reset,
            [_, END_DONE | END_RESET] => self.closed,
            [END_FIN, _] => self.closing,
            [0, _] | [_, END_SYN] if entry.owner == 0 => of_unowned(entry),
            [0, _] | [_, END_SYN] => self.handshake,
            [_, END_FIN] => self.half_closed,
            _ => self.established,
        };
        // The entry sees only the client's packets of a direct flow, whose server may still send.
        match entry.direct_state {
            END_OPEN => self.established,
            END_FIN => own.max(self.half_closed),
            _ => own,
        }
    }

    /// Like `datagram_timeout`. The additional second lets conntrack's entry expire first.
    fn of_datagrams(&self, protocol: u8, entry: &FlowEntry) -> u32 {
        if entry.owner == 0 {
            of_unowned(entry)
        } else if protocol == Protocol::Sctp.number() {
            self.sctp + 1
        } else if entry.last_active_ns() - entry.opened_ns > UDP_STREAM_NS {
            self.udp_stream + 1
        } else {
            self.udp + 1
        }
    }
}

const fn of_unowned(entry: &FlowEntry) -> u32 {
    if entry.has_managed_nat() {
        NAT
    } else {
        UNOWNED
    }
}
