//! System calls that no library wraps.
#![allow(unsafe_code)]

use std::io;
use std::net::UdpSocket;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering};

/// Returns the MTU of an interface in the current thread's network namespace.
pub(crate) fn mtu(interface: &str) -> io::Result<u32> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    // SAFETY: ifreq is plain data, for which all zeros is a value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    let name = interface.bytes().take(libc::IFNAMSIZ - 1);
    for (to, from) in request.ifr_name.iter_mut().zip(name) {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    // SAFETY: SIOCGIFMTU reads the name and writes an int into the ifreq, which outlives the call.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFMTU, &raw mut request) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: SIOCGIFMTU has written this member of the union.
    let mtu = unsafe { request.ifr_ifru.ifru_mtu };
    u32::try_from(mtu).map_err(io::Error::other)
}

/// Set when SIGINT or SIGTERM arrives.
static INTERRUPTED: AtomicBool = AtomicBool::new(false);

extern "C" fn on_signal(signal: libc::c_int) {
    if signal != libc::SIGURG {
        INTERRUPTED.store(true, Ordering::Relaxed);
    }
}

/// Installs signal handlers so that SIGINT and SIGTERM end a run instead of the process. Also
/// installs a SIGURG handler, whose only effect is to interrupt system calls.
pub(crate) fn catch_signals() -> io::Result<()> {
    for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGURG] {
        // SAFETY: sigaction is plain data. The handler only stores an atomic, which is
        // async-signal-safe (signal-safety(7)). Without SA_RESTART, system calls return EINTR.
        unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = on_signal as *const () as libc::sighandler_t;
            if libc::sigaction(signal, &raw const action, std::ptr::null_mut()) != 0 {
                return Err(io::Error::last_os_error());
            }
        }
    }
    Ok(())
}

/// Returns whether SIGINT or SIGTERM has arrived.
pub(crate) fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// A handle for interrupting a thread's system calls.
#[derive(Clone, Copy)]
pub(crate) struct InterruptHandle {
    process: libc::pid_t,
    id: libc::pid_t,
}

impl InterruptHandle {
    pub(crate) fn current() -> Self {
        // SAFETY: neither call takes pointers.
        let (process, id) = unsafe { (libc::getpid(), libc::gettid()) };
        Self { process, id }
    }

    /// Interrupts the thread's current system call, if any. Harmless if the thread has exited.
    pub(crate) fn interrupt(self) {
        // SAFETY: tgkill(2) takes no pointers, and sends only to a thread of this process.
        unsafe { libc::syscall(libc::SYS_tgkill, self.process, self.id, libc::SIGURG) };
    }
}
