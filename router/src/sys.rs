//! Thin system call wrappers: clocks, interface and ethtool ioctls, socket options, cgroup mounts
//! and epoll.
#![allow(unsafe_code)]

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::ptr;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use crate::tick::Tick;

pub(crate) fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}

/// Reads `CLOCK_MONOTONIC`, the clock of `bpf_ktime_get_ns`.
pub(crate) fn now() -> Tick {
    read_clock(libc::CLOCK_MONOTONIC)
}

/// Reads `CLOCK_MONOTONIC_COARSE`, the clock of `bpf_ktime_get_coarse_ns`. This clock advances only
/// on timer interrupts, so it can lag far behind [`now`] if a CPU stalls.
pub(crate) fn coarse_now() -> Tick {
    read_clock(libc::CLOCK_MONOTONIC_COARSE)
}

fn read_clock(clock: libc::clockid_t) -> Tick {
    let mut t = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: clock_gettime(2) writes one timespec to a valid pointer.
    unsafe { libc::clock_gettime(clock, &raw mut t) };
    Tick(
        t.tv_sec
            .cast_unsigned()
            .wrapping_mul(1_000_000_000)
            .wrapping_add(t.tv_nsec.cast_unsigned()),
    )
}

/// Sends an Ethernet frame through the interface `ifindex`, on a raw packet socket (packet(7)).
#[expect(clippy::cast_possible_truncation, reason = "both are small constants")]
pub(crate) fn send_frame(socket: &impl AsRawFd, ifindex: u32, frame: &[u8]) -> io::Result<()> {
    let to = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as libc::sa_family_t,
        // The kernel reads the protocol from the frame.
        sll_protocol: 0,
        sll_ifindex: ifindex.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    // SAFETY: sendto(2) only reads the frame and the address, whose lengths are given.
    let sent = unsafe {
        libc::sendto(
            socket.as_raw_fd(),
            frame.as_ptr().cast(),
            frame.len(),
            0,
            (&raw const to).cast(),
            size_of_val(&to) as libc::socklen_t,
        )
    };
    if sent < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Minimises this thread's timer slack, so that short sleeps end on time. The default slack is 50
/// µs (`PR_SET_TIMERSLACK` in prctl(2)).
pub(crate) fn minimize_timer_slack() {
    // SAFETY: prctl(2) with PR_SET_TIMERSLACK takes no pointers.
    unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1) };
}

/// Sleeps for `time`, which must be less than a second. Arriving packets do not end the sleep.
pub(crate) fn short_sleep(time: Duration) {
    let time = libc::timespec {
        tv_sec: 0,
        tv_nsec: libc::c_long::from(time.subsec_nanos()),
    };
    // SAFETY: clock_nanosleep(2) reads one timespec. A signal may end the sleep early, which is
    // harmless.
    unsafe { libc::clock_nanosleep(libc::CLOCK_MONOTONIC, 0, &raw const time, ptr::null_mut()) };
}

/// Returns the cookie (`SO_NETNS_COOKIE`) of this thread's network namespace. Cookies are never
/// reused within a boot.
///
/// # Errors
///
/// Fails before Linux 5.14, which has no such socket option.
pub fn netns_cookie() -> io::Result<u64> {
    /// The socket option that returns a network namespace's cookie, from
    /// `include/uapi/asm-generic/socket.h`.
    const SO_NETNS_COOKIE: libc::c_int = 71;
    let socket = ioctl_socket()?;
    let mut cookie: u64 = 0;
    let mut length = libc::socklen_t::try_from(size_of::<u64>()).map_err(io::Error::other)?;
    // SAFETY: getsockopt(2) writes at most `length` bytes to `cookie`, which has that size, and
    // updates `length`. The descriptor is open.
    check(unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            SO_NETNS_COOKIE,
            (&raw mut cookie).cast(),
            &raw mut length,
        )
    })?;
    Ok(cookie)
}

/// Makes a TCP socket sign and verify its segments to and from `peer` with `key` (RFC 2385).
///
/// # Errors
///
/// Fails if the key exceeds 80 bytes, or if the kernel lacks `CONFIG_TCP_MD5SIG`.
pub fn set_tcp_md5_key(socket: BorrowedFd<'_>, peer: IpAddr, key: &[u8]) -> io::Result<()> {
    /// `struct tcp_md5sig` of `include/uapi/linux/tcp.h`.
    #[repr(C)]
    struct TcpMd5Sig {
        address: socket2::SockAddrStorage,
        flags: u8,
        prefix_length: u8,
        key_length: u16,
        ifindex: libc::c_int,
        key: [u8; 80],
    }
    let mut option = TcpMd5Sig {
        address: socket2::SockAddr::from(std::net::SocketAddr::new(peer, 0)).as_storage(),
        flags: 0,
        prefix_length: 0,
        key_length: u16::try_from(key.len()).map_err(io::Error::other)?,
        ifindex: 0,
        key: [0; 80],
    };
    let space = option.key.get_mut(..key.len());
    space
        .ok_or(io::ErrorKind::InvalidInput)?
        .copy_from_slice(key);
    let length = libc::socklen_t::try_from(size_of_val(&option)).map_err(io::Error::other)?;
    // SAFETY: setsockopt(2) reads `length` bytes from `option`, which has that size. The descriptor
    // is borrowed, so it is open.
    check(unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_MD5SIG,
            (&raw const option).cast(),
            length,
        )
    })?;
    Ok(())
}

/// Creates a detached cgroup2 mount with fsopen(2) and fsmount(2). It needs no mount point, and
/// lasts only while the returned descriptor is open.
///
/// # Errors
/// Returns the system call's error, which is `EPERM` without `CAP_SYS_ADMIN`.
pub(crate) fn mount_cgroups() -> io::Result<OwnedFd> {
    /// Constants for the mount system calls, from `include/uapi/linux/mount.h`.
    const FSOPEN_CLOEXEC: libc::c_uint = 1;
    const FSMOUNT_CLOEXEC: libc::c_uint = 1;
    const FSCONFIG_CMD_CREATE: libc::c_uint = 6;
    let none = ptr::null::<libc::c_void>();
    // SAFETY: fsopen(2) reads the name, which is NUL-terminated.
    let context = into_owned_fd(unsafe {
        libc::syscall(libc::SYS_fsopen, c"cgroup2".as_ptr(), FSOPEN_CLOEXEC)
    })?;
    let at = context.as_raw_fd();
    // SAFETY: fsconfig(2) takes no pointers with this command.
    let made = unsafe { libc::syscall(libc::SYS_fsconfig, at, FSCONFIG_CMD_CREATE, none, none, 0) };
    if made < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: fsmount(2) takes no pointers.
    into_owned_fd(unsafe { libc::syscall(libc::SYS_fsmount, at, FSMOUNT_CLOEXEC, 0) })
}

/// Takes ownership of the descriptor that a system call returned, or returns the call's error.
fn into_owned_fd(result: libc::c_long) -> io::Result<OwnedFd> {
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    let fd = RawFd::try_from(result).map_err(io::Error::other)?;
    // SAFETY: the descriptor was just created and has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

fn ioctl_socket() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::DGRAM, None)
}

/// Runs an ethtool command on an interface.
///
/// # Safety
///
/// `T` must have the kernel's layout for the command in its first field.
unsafe fn ethtool<T>(interface: &str, mut command: T) -> io::Result<T> {
    let fd = ioctl_socket()?;
    let mut request = interface_request(interface);
    request.ifr_ifru.ifru_data = (&raw mut command).cast();
    // SAFETY: the request points to `command`, whose layout the caller guarantees.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), libc::SIOCETHTOOL, &raw mut request) })?;
    Ok(command)
}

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

/// The numbers of receive and transmit queues of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Channels {
    pub(crate) rx: u32,
    pub(crate) tx: u32,
}

/// Returns a device's current queue counts, like `ethtool -l`.
pub(crate) fn channels(interface: &str) -> io::Result<Channels> {
    const ETHTOOL_GCHANNELS: u32 = 0x3c;
    /// `struct ethtool_channels` of `include/uapi/linux/ethtool.h`.
    #[repr(C)]
    #[derive(Default)]
    struct EthtoolChannels {
        cmd: u32,
        max: [u32; 4],
        rx: u32,
        tx: u32,
        other: u32,
        combined: u32,
    }
    let command = EthtoolChannels {
        cmd: ETHTOOL_GCHANNELS,
        ..EthtoolChannels::default()
    };
    // SAFETY: this is the layout of `struct ethtool_channels`.
    match unsafe { ethtool(interface, command) } {
        Ok(channels) => Ok(Channels {
            rx: (channels.rx + channels.combined).max(1),
            tx: (channels.tx + channels.combined).max(1),
        }),
        // A device without channels has one queue.
        Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(Channels { rx: 1, tx: 1 }),
        Err(e) => Err(e),
    }
}

/// The driver name and queue count of a network device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceDriverInfo {
    /// The name of the driver.
    pub driver: String,
    /// The number of receive queues.
    pub queues: u32,
}

/// Returns the driver and queue count of a device in this thread's network namespace. Returns
/// `None` if the device does not exist or reports no driver.
pub fn device_driver_info(interface: &str) -> Option<DeviceDriverInfo> {
    let driver = driver(interface)?;
    let queues = channels(interface).ok()?.rx;
    Some(DeviceDriverInfo { driver, queues })
}

/// Returns whether a device's driver is `veth`.
pub(crate) fn is_veth(interface: &str) -> bool {
    driver(interface).is_some_and(|it| it == "veth")
}

/// Returns the name of a device's driver, like `ethtool -i`.
fn driver(interface: &str) -> Option<String> {
    const ETHTOOL_GDRVINFO: u32 = 3;
    /// `struct ethtool_drvinfo` of `include/uapi/linux/ethtool.h`: 196 bytes.
    #[repr(C)]
    struct EthtoolDrvinfo {
        cmd: u32,
        driver: [u8; 32],
        rest: [u32; 40],
    }
    let command = EthtoolDrvinfo {
        cmd: ETHTOOL_GDRVINFO,
        driver: [0; 32],
        rest: [0; 40],
    };
    // SAFETY: this is the layout of `struct ethtool_drvinfo`.
    let info = unsafe { ethtool(interface, command) }.ok()?;
    let name = info.driver.split(|byte| *byte == 0).next()?;
    Some(String::from_utf8_lossy(name).into_owned())
}

/// A receive offload that changes frames before XDP or the kernel's stack sees them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Offload {
    /// Generic receive offload: the kernel coalesces a flow's packets.
    Gro,
    /// Large receive offload: the device coalesces a flow's packets.
    Lro,
    /// The device strips VLAN tags and reports them as metadata.
    RxVlan,
}

impl fmt::Display for Offload {
    /// Writes the feature's ethtool(8) name.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Gro => "generic-receive-offload",
            Self::Lro => "large-receive-offload",
            Self::RxVlan => "rx-vlan-offload",
        })
    }
}

/// Turns an offload on or off, like `ethtool -K`. Returns whether the offload was on before the
/// call. An unsupported offload counts as off.
pub(crate) fn set_offload(interface: &str, offload: Offload, on: bool) -> io::Result<bool> {
    /// The ethtool get command, set command and value bit for GRO (`include/uapi/linux/ethtool.h`).
    const GRO: (u32, u32, u32) = (0x2b, 0x2c, 1);
    const FLAGS: (u32, u32) = (0x25, 0x26);
    const LRO: u32 = 1 << 15;
    const RX_VLAN: u32 = 1 << 8;
    /// `struct ethtool_value` of `include/uapi/linux/ethtool.h`.
    #[repr(C)]
    struct EthtoolValue {
        cmd: u32,
        data: u32,
    }
    let (get, set, bit) = match offload {
        Offload::Gro => GRO,
        Offload::Lro => (FLAGS.0, FLAGS.1, LRO),
        Offload::RxVlan => (FLAGS.0, FLAGS.1, RX_VLAN),
    };
    // SAFETY: all of these commands take a `struct ethtool_value`.
    let run = |cmd, data| unsafe { ethtool(interface, EthtoolValue { cmd, data }) };
    let current = match run(get, 0) {
        Err(e) if e.raw_os_error() == Some(libc::EOPNOTSUPP) => return Ok(false),
        now => now?.data,
    };
    let was = current & bit != 0;
    if was != on {
        let data = if on { current | bit } else { current & !bit };
        run(set, data)?;
    }
    Ok(was)
}

/// Blocks a thread in epoll until a watched descriptor is readable or [`wake`](Self::wake) is
/// called.
#[derive(Debug)]
pub(crate) struct Sleeper {
    epoll: OwnedFd,
    event: OwnedFd,
}

impl Sleeper {
    pub(crate) fn new() -> io::Result<Self> {
        // SAFETY: neither call takes pointers; both descriptors are new.
        let (epoll, event) = unsafe {
            let epoll = OwnedFd::from_raw_fd(check(libc::epoll_create1(libc::EPOLL_CLOEXEC))?);
            let event = OwnedFd::from_raw_fd(check(libc::eventfd(
                0,
                libc::EFD_CLOEXEC | libc::EFD_NONBLOCK,
            ))?);
            (epoll, event)
        };
        let sleeper = Self { epoll, event };
        sleeper.watch(sleeper.event.as_raw_fd())?;
        Ok(sleeper)
    }

    /// Adds a descriptor to the epoll set. The descriptor stays in the set until it is closed or
    /// [unwatched](Self::unwatch). Adding the same descriptor twice is not an error.
    pub(crate) fn watch(&self, fd: RawFd) -> io::Result<()> {
        match self.control(libc::EPOLL_CTL_ADD, fd) {
            Err(e) if e.raw_os_error() == Some(libc::EEXIST) => Ok(()),
            result => result,
        }
    }

    /// Removes a descriptor from the epoll set.
    pub(crate) fn unwatch(&self, fd: RawFd) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_DEL, fd)
    }

    fn control(&self, operation: libc::c_int, fd: RawFd) -> io::Result<()> {
        let mut event = libc::epoll_event {
            events: libc::EPOLLIN.cast_unsigned(),
            u64: u64::try_from(fd).unwrap_or(0),
        };
        // SAFETY: epoll_ctl(2) reads one epoll_event.
        check(unsafe { libc::epoll_ctl(self.epoll.as_raw_fd(), operation, fd, &raw mut event) })?;
        Ok(())
    }

    pub(crate) fn wake(&self) {
        let one = 1u64;
        // SAFETY: the write reads 8 bytes from `one`. If the eventfd counter is full, a wake-up is
        // already pending.
        unsafe { libc::write(self.event.as_raw_fd(), (&raw const one).cast(), 8) };
    }

    pub(crate) fn wait(&self, timeout_ms: i32) {
        let mut events = [libc::epoll_event { events: 0, u64: 0 }; 8];
        // SAFETY: epoll_wait(2) writes at most 8 events. An error (EINTR) is treated as no events.
        let count =
            unsafe { libc::epoll_wait(self.epoll.as_raw_fd(), events.as_mut_ptr(), 8, timeout_ms) };
        let event = self.event.as_raw_fd();
        let count = usize::try_from(count).unwrap_or(0);
        let mut woken = events.iter().take(count);
        // Events that did not fit in the buffer are returned by the next call.
        if woken.any(|e| i32::try_from(e.u64) == Ok(event)) {
            let mut calls = 0u64;
            // SAFETY: read(2) writes at most 8 bytes. EAGAIN means that no wake-up is pending.
            unsafe { libc::read(event, (&raw mut calls).cast(), 8) };
        }
    }
}

/// Allocates `len` zeroed values, whose pages become resident only when they are written. The
/// allocator does not do that for types with a large alignment.
pub(crate) fn zeroed_on_demand<T: zerocopy::FromZeros>(len: usize) -> Box<[T]> {
    /// The largest page size of the supported architectures.
    const PAGE: usize = 64 << 10;
    let mut values = Box::<[T]>::new_uninit_slice(len);
    let size = size_of_val(&*values);
    let start = values.as_mut_ptr().cast::<u8>();
    let head = start.align_offset(PAGE).min(size);
    let whole_pages = (size - head) & !(PAGE - 1);
    // SAFETY: all ranges lie within `values`. The heap is private anonymous memory, which reads as
    // zeros after MADV_DONTNEED. Every other byte is written, and zeros are a valid `T`.
    unsafe {
        let is_discarded =
            libc::madvise(start.add(head).cast(), whole_pages, libc::MADV_DONTNEED) == 0;
        let tail = if is_discarded {
            head + whole_pages
        } else {
            head
        };
        start.write_bytes(0, head);
        start.add(tail).write_bytes(0, size - tail);
        values.assume_init()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_heap_memory_is_zeroed() {
        for len in [0, 1, 4095, 70_000, 200_001, 1_000_003] {
            // The allocator serves the first large block by mmap(2), and later ones from its heap.
            for _ in 0..3 {
                let mut values = zeroed_on_demand::<u8>(len);
                assert!(values.iter().all(|it| *it == 0), "{len}");
                std::hint::black_box(&mut values).fill(0xff);
            }
        }
    }
}
