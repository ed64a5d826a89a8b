//! Advertises hostPorts through the tunnel, to peers known from static routes or manifests.
//!
//! A notice is a UDP datagram for the peer's WireGuard port, inside WireGuard. The peer's tc
//! program stores it in a BPF map and drops it, so no firewall needs a rule. Notices are repeated
//! instead of acknowledged, which also covers a peer's reboot.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::time::{Duration, Instant};

use socket2::SockRef;
use viaduct_router::NOTICE_PRIORITY;

use super::host_ports::{Ports, encode_notice};
use super::plan::Plan;

/// The shortest interval between equal notices. The periodic pass comes once a second.
const REPEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The number of empty notices that withdraw the last port. A peer that misses them all only keeps
/// encrypting for it.
const WITHDRAWALS: u32 = 60;

/// Sends this node's notices.
#[derive(Default)]
pub(super) struct NoticeSender {
    /// The sockets, by source address. A fixed source port needs one conntrack entry per peer.
    sockets: BTreeMap<IpAddr, UdpSocket>,
    sent: Ports,
    sent_at: Option<Instant>,
    withdrawals_left: u32,
}

impl NoticeSender {
    /// Sends a notice to `port` of each peer, if one is due. `vteps` are this node's addresses.
    pub(super) fn send(&mut self, plan: &Plan, vteps: &[IpAddr], port: u16) {
        let ports = &plan.noticed_host_ports;
        let is_recent = (self.sent_at).is_some_and(|it| it.elapsed() < REPEAT_INTERVAL);
        if *ports == self.sent && is_recent {
            return;
        }
        if !ports.is_empty() {
            self.withdrawals_left = WITHDRAWALS;
        } else if self.withdrawals_left > 0 {
            self.withdrawals_left -= 1;
        } else {
            self.sockets.clear();
            return;
        }
        self.sent.clone_from(ports);
        self.sent_at = Some(Instant::now());
        let mut opened = std::mem::take(&mut self.sockets);
        let socket = |it: &IpAddr| Some((*it, opened.remove(it).or_else(|| open(*it).ok())?));
        self.sockets = vteps.iter().filter_map(socket).collect();
        let notice = encode_notice(ports);
        for peer in plan.nodes.values().filter(|it| it.key.is_ok()) {
            let mut sockets = self.sockets.iter();
            if let Some((_, socket)) = sockets.find(|it| it.0.is_ipv4() == peer.vtep.is_ipv4()) {
                // The next notice repairs a loss.
                let _ = socket.send_to(&notice, (peer.vtep, port));
            }
        }
    }
}

fn open(source: IpAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((source, 0))?;
    socket.set_nonblocking(true)?;
    let options = SockRef::from(&socket);
    options.set_priority(NOTICE_PRIORITY)?;
    // Notices for unreachable peers wait in the neighbour queues, and count against the buffer.
    options.set_send_buffer_size(4 << 20)?;
    Ok(socket)
}
