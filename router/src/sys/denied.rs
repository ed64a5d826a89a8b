//! Tries the system calls that seccomp filters and security modules commonly deny.

use std::{io, ptr, thread};

use nix::sched::{CloneFlags, unshare};
use socket2::{Domain, Socket, Type};

/// Returns the name and the error of each denied system call without which the datapath cannot
/// start. Leaves nothing behind.
pub fn denied_system_calls() -> Vec<(&'static str, io::Error)> {
    let socket = Socket::new(Domain::from(libc::AF_XDP), Type::RAW, None);
    let calls = [
        ("bpf", bpf_error()),
        ("socket(AF_XDP)", socket.err()),
        ("unshare", unshare_error()),
    ];
    let denied = calls.into_iter().filter_map(|it| Some((it.0, it.1?)));
    denied.collect()
}

/// Requests a map without a type, which the kernel rejects as invalid if it allows the call.
fn bpf_error() -> Option<io::Error> {
    const BPF_MAP_CREATE: libc::c_int = 0;
    let none = ptr::null::<libc::c_void>();
    // SAFETY: bpf(2) reads no attributes, because their size is 0.
    let result = unsafe { libc::syscall(libc::SYS_bpf, BPF_MAP_CREATE, none, 0_usize) };
    let error = io::Error::last_os_error();
    (result < 0 && error.raw_os_error() != Some(libc::EINVAL)).then_some(error)
}

fn unshare_error() -> Option<io::Error> {
    let probe = thread::Builder::new().spawn(|| unshare(CloneFlags::CLONE_NEWNET));
    probe.ok()?.join().ok()?.err().map(io::Error::from)
}
