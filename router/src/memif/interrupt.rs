//! Signals a client's eventfd without any risk of blocking.
//!
//! write(2) can block: the client shares the file's flags, and can fill its counter. The completion
//! of an AIO request signals an eventfd too, but never waits (`aio_complete` in `fs/aio.c`).
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::event::{EventfdFlags, eventfd};

/// From `include/uapi/linux/aio_abi.h`.
const IOCB_CMD_POLL: u16 = 5;
const IOCB_FLAG_RESFD: u32 = 1;
const EVENTS: usize = 64;

/// `struct iocb`.
#[repr(C)]
#[derive(Default)]
struct Request {
    _identity: [u64; 2],
    opcode: u16,
    _priority: u16,
    file: i32,
    events: u64,
    _range: [u64; 3],
    flags: u32,
    eventfd: i32,
}

/// Returns whether a file is an eventfd, without signalling it or calling its file system.
pub(super) fn is_eventfd(file: &OwnedFd) -> bool {
    let name = std::fs::read_link(format!("/proc/thread-self/fd/{}", file.as_raw_fd()));
    name.is_ok_and(|it| it.as_os_str() == "anon_inode:[eventfd]")
}

#[derive(Debug)]
pub(super) struct Interrupter {
    context: libc::c_ulong,
    /// A file that is always writable, so that polling it completes at once.
    ready: OwnedFd,
}

impl Interrupter {
    pub(super) fn new() -> io::Result<Self> {
        let (mut context, ready) = (0, eventfd(0, EventfdFlags::CLOEXEC)?);
        // SAFETY: io_setup(2) writes one context ID.
        match unsafe { libc::syscall(libc::SYS_io_setup, EVENTS, &raw mut context) } {
            0 => Ok(Self { context, ready }),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Returns false if the file is not an eventfd.
    pub(super) fn signal(&self, eventfd: &OwnedFd) -> bool {
        let mut request = Request {
            opcode: IOCB_CMD_POLL,
            file: self.ready.as_raw_fd(),
            events: libc::POLLOUT as u64,
            flags: IOCB_FLAG_RESFD,
            eventfd: eventfd.as_raw_fd(),
            ..Request::default()
        };
        let requests = [&raw mut request];
        // SAFETY: io_submit(2) accesses one request, and only during the call.
        let submit = || unsafe {
            libc::syscall(libc::SYS_io_submit, self.context, 1usize, requests.as_ptr()) == 1
        };
        submit() || {
            self.discard_completions();
            submit()
        }
    }

    #[cold]
    fn discard_completions(&self) {
        let mut events = [[0u64; 4]; EVENTS];
        let (events, no_wait) = (events.as_mut_ptr(), [0i64; 2]);
        // SAFETY: io_getevents(2) reads one timespec, and writes at most EVENTS events of 32 bytes.
        while unsafe {
            libc::syscall(
                libc::SYS_io_getevents,
                self.context,
                0usize,
                EVENTS,
                events,
                no_wait.as_ptr(),
            )
        } > 0
        {}
    }
}

impl Drop for Interrupter {
    fn drop(&mut self) {
        // SAFETY: this value owns the context.
        unsafe { libc::syscall(libc::SYS_io_destroy, self.context) };
    }
}
