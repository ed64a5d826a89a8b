//! The TUN device through which workers punt packets to the kernel. The kernel treats those packets
//! as received on the device. The agent never reads from the device.
//!
//! Sources: Documentation/networking/tuntap.rst, include/uapi/linux/if_tun.h.
#![allow(unsafe_code)]

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

use viaduct_mounts::sysctl;

use crate::error::{RouterError, describe_os_error};
use crate::sys::{self, interface_request};

/// The TUN clone device.
const DEVICE: &str = "/dev/net/tun";
const FLAGS: libc::c_int = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_MULTI_QUEUE;

/// An arbitrary link-local address for the TUN device. Reverse path filtering requires the device
/// to have an address.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// A TUN device with one queue per worker. The device disappears when its last descriptor closes,
/// regardless of how the process exits.
#[derive(Debug)]
pub(crate) struct Tun {
    name: String,
    queues: Vec<File>,
}

impl Tun {
    /// Creates a TUN device, and leaves it down. The kernel replaces a `%d` in `pattern` with the
    /// lowest free number.
    ///
    /// # Errors
    /// Fails if `/dev/net/tun` or a capability is missing. The error says which.
    pub(crate) fn create(pattern: &str, count: usize) -> Result<Self, RouterError> {
        let (first, name) = open_queue(pattern, FLAGS)?;
        let mut queues = vec![first];
        for _ in 1..count {
            queues.push(open_queue(&name, FLAGS)?.0);
        }
        Ok(Self { name, queues })
    }

    /// Creates a TUN device through which workers can punt packets.
    ///
    /// # Errors
    /// Fails if [`create`](Self::create) does, or if a sysctl is not writable.
    pub(crate) fn open(pattern: &str, count: usize) -> Result<Self, RouterError> {
        let Self { name, queues } = Self::create(pattern, count)?;
        // The source of a punted packet is routed through another device. The kernel accepts that
        // only with loose reverse path filtering (rp_filter 2), and if this device has an address
        // (`__fib_validate_source`, net/ipv4/fib_frontend.c).
        set_ipv4_sysctl(&name, "rp_filter", "2")?;
        set_ipv4_sysctl(&name, "forwarding", "1")?;
        // Ignore errors: IPv6 may be disabled, and `force_forwarding` needs Linux 6.17.
        for switch in ["forwarding", "force_forwarding"] {
            let _ = sysctl::write(&format!("ipv6/conf/{name}/{switch}"), "1");
        }
        // Skip the link-local address, since nothing reads the kernel's own packets from this
        // device. The sysctl is missing if IPv6 is disabled.
        let _ = sysctl::write(&format!("ipv6/conf/{name}/addr_gen_mode"), "1");
        let up = sys::set_address(&name, ADDRESS).and_then(|()| sys::set_up(&name));
        up.map_err(|e| {
            RouterError::new(format!("cannot set up {name}"), describe_os_error(&e, 0))
        })?;
        Ok(Self { name, queues })
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Injects an IP packet into the kernel through a worker's queue. Returns `false` if the write
    /// fails.
    pub(crate) fn write(&self, worker: usize, packet: &[u8]) -> bool {
        let queue = self.queues.get(worker);
        queue.is_some_and(|mut queue| queue.write(packet).is_ok())
    }
}

/// Sets an IPv4 sysctl of a device, unless the sysctl already has that value.
fn set_ipv4_sysctl(device: &str, name: &str, value: &str) -> Result<(), RouterError> {
    let setting = format!("ipv4/conf/{device}/{name}");
    if sysctl::read(&setting).is_ok_and(|found| found == value) {
        return Ok(());
    }
    sysctl::write(&setting, value).map_err(|e| {
        RouterError::new(
            format!("cannot set net.ipv4.conf.{device}.{name} to {value}"),
            describe_os_error(&e, 0),
        )
    })
}

/// Opens `/dev/net/tun`.
///
/// # Errors
/// Fails if the module, the device file or the permission is missing. The error says which.
fn open_device() -> Result<File, RouterError> {
    let opened = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(DEVICE);
    opened.map_err(|e| {
        let why = match e.raw_os_error() {
            Some(libc::ENOENT) => {
                format!("{e}: load the module (modprobe tun), or give the container the device")
            }
            Some(libc::ENODEV | libc::ENXIO) => format!("{e}: load the module (modprobe tun)"),
            Some(libc::EPERM | libc::EACCES) => {
                format!(
                    "{e}: allow this process the character device 10:200 (device cgroup, file mode)"
                )
            }
            _ => describe_os_error(&e, 0),
        };
        RouterError::new(format!("cannot open {DEVICE}"), why)
    })
}

/// Checks that `/dev/net/tun` can be opened, without creating a device.
///
/// # Errors
/// Fails if the module, the device file or the permission is missing. The error says which.
pub fn check_tun() -> Result<(), RouterError> {
    open_device().map(drop)
}

/// Opens a queue of a TUN or TAP device, and returns the queue's file and the device's name.
/// Opening the first queue creates the device.
pub(crate) fn open_queue(name: &str, flags: libc::c_int) -> Result<(File, String), RouterError> {
    let file = open_device()?;
    let made = attach_queue(&file, name, flags);
    let name = made.map_err(|e| {
        let why = match e.raw_os_error() {
            Some(libc::EPERM) => format!("{e}: CAP_NET_ADMIN is needed"),
            _ => describe_os_error(&e, 0),
        };
        RouterError::new(format!("cannot create the TUN device {name}"), why)
    })?;
    Ok((file, name))
}

fn attach_queue(file: &File, name: &str, flags: libc::c_int) -> io::Result<String> {
    let mut request = interface_request(name);
    request.ifr_ifru.ifru_flags = u16::try_from(flags)
        .map_err(io::Error::other)?
        .cast_signed();
    // SAFETY: TUNSETIFF reads and writes one ifreq, which outlives the call.
    sys::check(unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })?;
    let name = request
        .ifr_name
        .iter()
        .map(|&c| char::from(u8::from_ne_bytes(c.to_ne_bytes())))
        .take_while(|&c| c != '\0')
        .collect();
    Ok(name)
}

/// Sets the length of a queue's virtio header, and the offloads (`TUN_F_*`) that its reader accepts.
pub(crate) fn set_offloads(file: &File, header_len: u8, offloads: u32) -> io::Result<()> {
    let (fd, header_len) = (file.as_raw_fd(), libc::c_int::from(header_len));
    // SAFETY: TUNSETVNETHDRSZ reads one int, which outlives the call. TUNSETOFFLOAD takes a value.
    unsafe {
        sys::check(libc::ioctl(
            fd,
            libc::TUNSETVNETHDRSZ,
            &raw const header_len,
        ))?;
        sys::check(libc::ioctl(
            fd,
            libc::TUNSETOFFLOAD,
            libc::c_ulong::from(offloads),
        ))?;
    }
    Ok(())
}
