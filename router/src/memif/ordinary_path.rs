//! Joins a memif endpoint to the pod's veth, through a TAP device in the pod's network namespace.
//!
//! A frame that a worker writes leaves the pod like one from a socket, so every protection and
//! feature applies to it. `router/bpf/workers/memif_tap.bpf.c` steers both directions. All of this
//! runs on a thread in that namespace.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use nix::ifaddrs::getifaddrs;
use nix::net::if_::if_nametoindex;

use super::endpoint::{EndpointState, MemifEndpoint};
use crate::bpf::{MapGauge, load_memif_steering};
use crate::clsact::{self, TcDirection, TcFilter};
use crate::netlink::link;
use crate::tun::open_queue;
use crate::upcall::bring_up;

const TAP_NAME: &str = "viaduct-memif";
const FILTER_OWNER: &str = "memif";
const QUEUE_LEN: u32 = 4096;

/// Returns the index of the pod's end of its veth.
pub(super) fn find_interface(pod: &MemifEndpoint) -> io::Result<u32> {
    let links = getifaddrs()?.filter_map(|it| it.address?.as_link_addr().copied());
    let found = links
        .filter(|it| it.addr() == Some(pod.mac.0))
        .find_map(|it| it.ifindex().try_into().ok());
    found.ok_or_else(|| io::Error::other(format!("it has no interface with the MAC {}", pod.mac)))
}

/// The steering to a TAP device. That lasts until its last queue is closed.
pub(super) struct OrdinaryPath {
    filter: Option<TcFilter>,
    _gauges: Vec<Arc<MapGauge>>,
}

impl OrdinaryPath {
    /// Creates the device, and returns its queues.
    pub(super) fn open(
        endpoint: &EndpointState,
        interface: u32,
        queues: usize,
    ) -> io::Result<(Self, Vec<File>)> {
        let flags = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_MULTI_QUEUE;
        let open = |queue| {
            let flags = if queue == 0 {
                flags | libc::IFF_TUN_EXCL
            } else {
                flags
            };
            open_queue(TAP_NAME, flags)
                .map(|it| it.0)
                .map_err(io::Error::other)
        };
        let queues = (0..queues).map(open).collect::<io::Result<_>>()?;
        let tap = if_nametoindex(TAP_NAME)?;
        let loaded = load_memif_steering(
            tap,
            interface,
            endpoint.is_underlay(),
            &endpoint.port_bits,
            &endpoint.config.prefixes,
            endpoint.config.ifindex,
        );
        let (program, gauges) = loaded.map_err(io::Error::other)?;
        clsact::attach_to_owned_device(tap, program.as_fd())?;
        link::set_tx_queue_len(tap, QUEUE_LEN)?;
        bring_up(tap)?;
        let attach = || {
            clsact::attach(
                interface,
                TcDirection::Ingress,
                FILTER_OWNER,
                program.as_fd(),
                true,
            )
        };
        let path = Self {
            filter: (!endpoint.is_underlay()).then(attach).transpose()?,
            _gauges: gauges,
        };
        Ok((path, queues))
    }
}

impl Drop for OrdinaryPath {
    fn drop(&mut self) {
        // A filter that stays passes all packets once the device is gone.
        let _ = self.filter.as_ref().map(TcFilter::remove);
    }
}

/// Removes the filter that a previous agent has left.
pub(super) fn remove_stale_filter(interface: u32) -> io::Result<()> {
    let filters = clsact::list(interface, TcDirection::Ingress)?;
    filters
        .iter()
        .filter(|it| it.owner() == FILTER_OWNER)
        .try_for_each(TcFilter::remove)
}

/// Returns the number of frames that have found the device's queues full.
pub(super) fn queue_drops() -> Option<u64> {
    let devices = fs::read_to_string("/proc/thread-self/net/dev").ok()?;
    devices
        .split_once(&format!("{TAP_NAME}:"))?
        .1
        .split_whitespace()
        .nth(11)?
        .parse()
        .ok()
}
