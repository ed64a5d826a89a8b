//! Thin, safe wrappers of system calls.
#![allow(unsafe_code)]

mod clock;
mod denied;
mod epoll;
mod ethtool;
mod interface;
mod memory;
mod mount;
mod socket;
mod sysfs;

use std::io;

use socket2::{Domain, Socket, Type};

pub(crate) use self::clock::{coarse_now, minimize_timer_slack, now, short_sleep};
pub use self::denied::denied_system_calls;
pub(crate) use self::epoll::Sleeper;
pub(crate) use self::ethtool::{
    Channels, Offload, always_strips_vlan_tags, channels, is_veth, is_virtio, rx_ring_size,
    set_offload,
};
pub use self::ethtool::{DeviceDriverInfo, device_driver_info, disable_tx_vlan_offload};
pub(crate) use self::interface::{interface_request, mtu, set_address, set_up};
pub use self::memory::trim_heap;
pub(crate) use self::memory::zeroed_on_demand;
pub(crate) use self::mount::mount_detached;
pub(crate) use self::socket::send_frame;
pub use self::socket::{netns_cookie, receive_pressure, set_tcp_md5_key};
pub(crate) use self::sysfs::DeviceDirectory;

pub(crate) fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}

fn ioctl_socket() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::DGRAM, None)
}
