//! Runs code inside another network namespace.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::thread;

use nix::sched::{CloneFlags, setns};

use crate::sys::netns_cookie;

/// Runs `task` on a temporary thread that enters the given network namespace and stays there until
/// the thread exits.
pub(crate) fn run_in_netns<T: Send>(
    namespace: BorrowedFd<'_>,
    task: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    on_temporary_thread(|| {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        task()
    })
}

/// Runs `work` on a temporary thread. The thread exits afterwards, so `work` can safely enter other
/// network namespaces.
pub(crate) fn on_temporary_thread<T: Send>(
    work: impl FnOnce() -> io::Result<T> + Send,
) -> io::Result<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("namespace".into());
        let done = thread.spawn_scoped(scope, work)?.join();
        done.unwrap_or_else(|_| {
            Err(io::Error::other(
                "the thread in the network namespace panicked",
            ))
        })
    })
}

/// Returns the cookie (`SO_NETNS_COOKIE`) of an open network namespace, such as `/proc/PID/ns/net`
/// or a file in `/run/netns`. Cookies are never reused within a boot.
///
/// # Errors
///
/// Fails if the file is not a network namespace, or before Linux 5.14.
pub fn netns_cookie_of(namespace: impl AsFd) -> io::Result<u64> {
    run_in_netns(namespace.as_fd(), netns_cookie)
}
