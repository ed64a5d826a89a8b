//! Creates the upcall veth pairs, and the workers' network namespace.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};

use netlink_packet_core::parse_u32;
use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkInfo};
use nix::sched::{CloneFlags, setns, unshare};

use crate::frame::{FRAME_SIZE, JUMBO_BUFFER_SIZE};
use crate::netlink::{attribute, link};
use crate::xsk::{PACKET_OFFSET, has_multi_buffer};

/// Returns the MTU of the upcall veth. It admits anything that a worker can send, because the kernel
/// would drop a larger packet uncounted. The tc programs limit the size of packets to the worker.
fn mtu() -> u32 {
    if has_multi_buffer() {
        JUMBO_BUFFER_SIZE
    } else {
        FRAME_SIZE
    }
}

/// Returns the length of the largest frame that the tc programs send to a worker.
pub(crate) fn max_frame_len() -> u32 {
    mtu().saturating_sub(PACKET_OFFSET)
}

/// The two ends of an upcall veth. Each end's ifindex is valid only in the network namespace that
/// contains that end.
#[derive(Debug)]
pub(crate) struct UpcallPair {
    /// The host end, to which the tc programs redirect packets.
    pub(crate) host_end: UpcallHostEnd,
    /// The ifindex of the worker's end.
    pub(crate) worker_ifindex: u32,
}

/// The host end of an upcall veth. Dropping this value deletes the veth pair. The kernel would also
/// delete the pair, but only some time after the process exits.
#[derive(Debug)]
pub(crate) struct UpcallHostEnd(u32);

impl UpcallHostEnd {
    pub(crate) const fn index(&self) -> u32 {
        self.0
    }
}

impl Drop for UpcallHostEnd {
    fn drop(&mut self) {
        // If this fails, the pair still disappears when the process exits.
        let _ = link::delete(self.0);
    }
}

/// The workers' private network namespace, which the current thread has entered. This value also
/// holds a handle for returning to the host's network namespace.
pub(crate) struct UpcallNamespace {
    host_netns: File,
}

impl UpcallNamespace {
    /// Moves this thread into a new network namespace.
    ///
    /// # Errors
    /// Fails if the namespace cannot be created.
    pub(crate) fn enter() -> io::Result<Self> {
        let host_netns = File::open("/proc/thread-self/ns/net")?;
        unshare(CloneFlags::CLONE_NEWNET)?;
        Ok(Self { host_netns })
    }

    /// Moves this thread back to its original network namespace.
    ///
    /// # Errors
    /// Returns the setns(2) error.
    pub(crate) fn leave(self) -> io::Result<()> {
        Ok(setns(self.host_netns.as_fd(), CloneFlags::CLONE_NEWNET)?)
    }
}

/// Creates an upcall veth pair. The worker's end is called `name`, is placed in this thread's
/// network namespace, and is brought up.
///
/// # Errors
/// Returns the netlink error.
pub(crate) fn create_pair(namespace: &UpcallNamespace, name: &str) -> io::Result<UpcallPair> {
    let host_end = vec![
        // The kernel completes the name.
        LinkAttribute::IfName("viaduct-t%d".to_owned()),
        LinkAttribute::Mtu(mtu()),
        LinkAttribute::NetNsFd(namespace.host_netns.as_raw_fd()),
    ];
    let peer = InfoData::Veth(InfoVeth::Peer(link::message(0, host_end)));
    link::create(vec![
        LinkAttribute::IfName(name.to_owned()),
        LinkAttribute::Mtu(mtu()),
        LinkAttribute::LinkInfo(vec![LinkInfo::Kind(InfoKind::Veth), LinkInfo::Data(peer)]),
    ])?;
    let inner = nix::net::if_::if_nametoindex(name)?;
    link::set_up(inner, Vec::new())?;
    let outer = attribute(&link::get(inner)?, libc::IFLA_LINK)
        .and_then(|it| parse_u32(it).ok())
        .ok_or_else(|| io::Error::other("the kernel does not report the veth's peer"))?;
    Ok(UpcallPair {
        host_end: UpcallHostEnd(outer),
        worker_ifindex: inner,
    })
}

/// Brings up an interface in this thread's network namespace, and returns the interface's name.
/// Also disables IPv6 on the interface, because only the eBPF programs use the interface.
///
/// # Errors
/// Fails if the interface does not exist or the netlink request fails.
pub(crate) fn bring_up(index: u32) -> io::Result<String> {
    let name = nix::net::if_::if_indextoname(index)?;
    let name = name.to_string_lossy().into_owned();
    // The sysctl is missing if the kernel has no IPv6.
    let _ = viaduct_mounts::sysctl::write(&format!("ipv6/conf/{name}/disable_ipv6"), "1");
    link::set_up(index, Vec::new())?;
    Ok(name)
}
