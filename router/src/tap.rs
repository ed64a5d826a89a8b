//! The TAP device through which an encryption worker exchanges plaintext with the eBPF programs.
//!
//! Each frame starts with a virtio header, so bulk TCP crosses the device as GSO packets
//! (`include/uapi/linux/virtio_net.h`). It is a TAP device because the kernel accepts a tunnel's GSO
//! packets only with an Ethernet header.

use std::fs::File;
use std::io;

use crate::error::{RouterError, describe_os_error};
use crate::netlink::link;
use crate::tun::{open_queue, set_offloads};
use crate::upcall::bring_up;

/// The size of `struct virtio_net_hdr_v1`.
const PLAIN_HEADER_LEN: u8 = 12;
/// The size of `struct virtio_net_hdr_v1_hash_tunnel`.
const TUNNEL_HEADER_LEN: u8 = 24;
const PLAIN_OFFLOADS: u32 = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6;
/// `TUN_F_UDP_TUNNEL_GSO` and `TUN_F_UDP_TUNNEL_GSO_CSUM` of Linux 6.17.
const TUNNEL_OFFLOADS: u32 = 0x80 | 0x100;
/// The frames that the device queues: two rounds of `router/bpf/encryption/encryption_queue.h`, and
/// the packets that overdraw them.
const QUEUE_LEN: u32 = 20_480;

/// A TAP device that is up. It disappears when its file is closed, however the process exits.
#[derive(Debug)]
pub struct Tap {
    /// The device's only queue, in non-blocking mode.
    pub file: File,
    /// The device's ifindex.
    pub index: u32,
    /// Whether GSO packets can be VXLAN packets. The virtio header then has its tunnel fields.
    pub tunnel_gso: bool,
}

impl Tap {
    /// Creates the device `viaduct-eN`, with the lowest free N.
    ///
    /// # Errors
    /// Fails if `/dev/net/tun` or a capability is missing.
    pub fn create() -> Result<Self, RouterError> {
        let flags = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR;
        let (file, name) = open_queue("viaduct-e%d", flags)?;
        Self::configure(file, &name).map_err(|e| {
            RouterError::new(format!("cannot set up {name}"), describe_os_error(&e, 0))
        })
    }

    fn configure(file: File, name: &str) -> io::Result<Self> {
        let all = PLAIN_OFFLOADS | TUNNEL_OFFLOADS;
        let tunnel_gso = set_offloads(&file, TUNNEL_HEADER_LEN, all).is_ok();
        if !tunnel_gso {
            set_offloads(&file, PLAIN_HEADER_LEN, PLAIN_OFFLOADS)?;
        }
        let index = nix::net::if_::if_nametoindex(name)?;
        link::set_tx_queue_len(index, QUEUE_LEN)?;
        bring_up(index)?;
        Ok(Self {
            file,
            index,
            tunnel_gso,
        })
    }
}
