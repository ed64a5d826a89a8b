//! Sweeps the flow table once a second: drains the counters, and removes the flows that have ended.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use aya::Ebpf;
use aya::maps::{MapData, PerCpuArray};
use nix::net::if_::{Interface, if_nameindex};

use super::flow_table::{FlowEnd, FlowEntry, FlowOperation, FlowTable};
use super::flows::{FlowCounts, FlowKey, PacketHandler};
use super::nodeport::{REPLY_ZONE, REQUEST_ZONE};
use crate::error::RouterError;
use crate::sys::now;

/// A flow that has been idle for this many seconds is checked for expiry only that often.
const IDLE_CHECK_SECONDS: u64 = 8;

pub(crate) struct FlowSweeper {
    table: Arc<FlowTable>,
    overflows: PerCpuArray<MapData, u64>,
    sweeps: u64,
    /// When the last sweep began.
    swept_ns: u64,
}

impl FlowSweeper {
    pub(super) fn from_ebpf(ebpf: &mut Ebpf, table: &Arc<FlowTable>) -> Result<Self, RouterError> {
        let overflows = ebpf.take_map("flow_overflows");
        let overflows = overflows.and_then(|it| it.try_into().ok()).ok_or_else(|| {
            let why = "it is missing or of another type";
            RouterError::new("cannot use the BPF map flow_overflows", why)
        })?;
        Ok(Self {
            table: Arc::clone(table),
            overflows,
            sweeps: 0,
            swept_ns: 0,
        })
    }

    /// Returns the total number of packets whose flow did not fit into the table.
    pub(crate) fn overflow_packets(&self) -> io::Result<u64> {
        let cpus = self.overflows.get(&0, 0).map_err(io::Error::other)?;
        Ok(cpus.iter().sum())
    }

    /// Calls `each` with the counters of every direction that has had packets since the last sweep.
    pub(crate) fn sweep(&mut self, mut each: impl FnMut(&FlowKey, &FlowCounts)) -> io::Result<()> {
        let since = std::mem::replace(&mut self.swept_ns, now().0);
        self.sweeps += 1;
        let checks_idle = self.sweeps.is_multiple_of(IDLE_CHECK_SECONDS);
        let interfaces = LazyCell::new(|| {
            if_nameindex().map(|all| all.iter().map(Interface::index).collect::<BTreeSet<_>>())
        });
        let is_deleted_pod = |end: &FlowEnd| {
            (checks_idle && end.vni == 0 && end.sender != 0 && end.last_ns < since)
                && (interfaces.as_ref()).is_ok_and(|it| !it.contains(&end.sender))
        };
        self.table.visit(|tuple, entry| {
            if [REQUEST_ZONE, REPLY_ZONE].contains(&tuple.zone) {
                return None;
            }
            let mut is_due = checks_idle;
            for (index, end) in (0..).zip(&entry.ends) {
                let idle = Duration::from_nanos(since.saturating_sub(end.last_ns));
                is_due |= end.packets != 0 || idle.as_secs() < IDLE_CHECK_SECONDS;
                // A program can take back a packet that the last sweep has drained.
                if end.packets.cast_signed() > 0 && end.bytes.cast_signed() >= 0 {
                    let key = FlowKey::new(tuple.sent_by(index), end);
                    each(&key, &counts(entry, end, index != entry.client, since));
                }
            }
            if entry.nat_packets.cast_signed() > 0 && entry.nat_bytes.cast_signed() > 0 {
                let sender = &entry.ends[usize::from(entry.has_nat == 2)];
                let by_workers = |it: &u8| PacketHandler::from_raw(*it) == PacketHandler::Workers;
                let host = FlowEnd {
                    handler: Some(sender.handler).filter(by_workers).unwrap_or(0),
                    packets: entry.nat_packets,
                    bytes: entry.nat_bytes,
                    tcp_flags: entry.nat_tcp_flags,
                    last_ns: entry.ends[0].last_ns.max(entry.ends[1].last_ns),
                    ..FlowEnd::default()
                };
                let counts = counts(entry, &host, entry.is_reply != 0, since);
                each(&FlowKey::new(entry.nat_tuple, &host), &counts);
                is_due = true;
            }
            let operation = if entry.ends.iter().any(is_deleted_pod) {
                FlowOperation::Delete
            } else {
                FlowOperation::Sweep
            };
            is_due.then(|| operation.on(*tuple, entry))
        })?;
        self.table.write_config()
    }
}

fn counts(entry: &FlowEntry, end: &FlowEnd, is_reply: bool, since_ns: u64) -> FlowCounts {
    let first = entry.opened_ns.max(since_ns);
    let round_trip = Duration::from_micros(entry.rtt_us.into());
    FlowCounts {
        packets: end.packets,
        bytes: end.bytes,
        first,
        last: end.last_ns.max(first),
        is_reply,
        round_trip: (!is_reply && !round_trip.is_zero()).then_some(round_trip),
        flags: end.tcp_flags,
        carrier: PacketHandler::from_raw(end.handler),
    }
}
