//! Interface ioctls (netdevice(7)): address, flags and MTU.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;

use super::{check, ioctl_socket};

/// Returns a zeroed `ifreq` with the interface name filled in.
pub(crate) fn interface_request(interface: &str) -> libc::ifreq {
    // SAFETY: ifreq is plain data, and all zeros is a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request
        .ifr_name
        .iter_mut()
        .zip(interface.bytes().take(libc::IFNAMSIZ - 1))
    {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    request
}

/// Assigns a /32 address to a point-to-point device.
pub(crate) fn set_address(interface: &str, address: Ipv4Addr) -> io::Result<()> {
    let fd = ioctl_socket()?;
    let mut request = interface_request(interface);
    let address = libc::sockaddr_in {
        sin_family: libc::sa_family_t::try_from(libc::AF_INET).map_err(io::Error::other)?,
        sin_port: 0,
        sin_addr: libc::in_addr {
            s_addr: u32::from_ne_bytes(address.octets()),
        },
        sin_zero: [0; 8],
    };
    // SAFETY: the union holds a sockaddr, of the same size as a sockaddr_in.
    unsafe {
        (&raw mut request.ifr_ifru.ifru_addr)
            .cast::<libc::sockaddr_in>()
            .write_unaligned(address);
    }
    // SAFETY: SIOCSIFADDR reads one ifreq, which outlives the call.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), libc::SIOCSIFADDR, &raw mut request) })?;
    Ok(())
}

/// Brings up a newly created device. This overwrites its other interface flags.
pub(crate) fn set_up(interface: &str) -> io::Result<()> {
    let fd = ioctl_socket()?;
    let mut request = interface_request(interface);
    request.ifr_ifru.ifru_flags =
        libc::c_short::try_from(libc::IFF_UP).map_err(io::Error::other)?;
    // SAFETY: SIOCSIFFLAGS reads one ifreq, which outlives the call.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), libc::SIOCSIFFLAGS, &raw mut request) })?;
    Ok(())
}

/// Returns a device's MTU.
pub(crate) fn mtu(interface: &str) -> io::Result<u32> {
    let fd = ioctl_socket()?;
    let mut request = interface_request(interface);
    // SAFETY: SIOCGIFMTU writes `ifru_mtu` in the ifreq, which outlives the call.
    let mtu = unsafe {
        check(libc::ioctl(
            fd.as_raw_fd(),
            libc::SIOCGIFMTU,
            &raw mut request,
        ))?;
        request.ifr_ifru.ifru_mtu
    };
    Ok(mtu.unsigned_abs())
}
