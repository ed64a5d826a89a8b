//! Waits for descriptors with epoll, and wakes the waiting thread with an eventfd.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use super::check;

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
