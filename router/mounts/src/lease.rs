//! Detects whether a process has a file open for writing, with a read lease (fcntl(2)).

use std::fs::File;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;

/// From `include/uapi/asm-generic/fcntl.h`.
const F_SETSIG: libc::c_int = 10;
/// The magic numbers of NFS, CIFS and SMB2, which refuse a lease that their server has not granted.
const REMOTE: [u32; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// Whether any process has a file open for writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writers {
    /// None has.
    None,
    /// At least one has.
    Some,
    /// The filesystem has no leases, or the file is another user's and `CAP_LEASE` is missing.
    Unknown,
}

/// Looks for writers of `file`, which must be open only for reading. If there are none, a new
/// writer's `open` waits until `file` is closed, so close it soon.
pub fn exclude_writers(file: &File) -> Writers {
    let fd = file.as_raw_fd();
    // A new writer signals the holder. SIGIO would end the process, and SIGURG is ignored.
    // SAFETY: both commands take an integer, and `file` keeps the descriptor open.
    let is_leased = unsafe {
        libc::fcntl(fd, F_SETSIG, libc::SIGURG) == 0
            && libc::fcntl(fd, libc::F_SETLEASE, libc::F_RDLCK) == 0
    };
    if is_leased {
        Writers::None
    } else if io::Error::last_os_error().kind() == io::ErrorKind::WouldBlock && is_local(file) {
        Writers::Some
    } else {
        Writers::Unknown
    }
}

fn is_local(file: &File) -> bool {
    let mut status = MaybeUninit::<libc::statfs>::zeroed();
    // SAFETY: the pointer is valid for one `statfs`, for which all zeros are a valid value too.
    let status = unsafe {
        libc::fstatfs(file.as_raw_fd(), status.as_mut_ptr());
        status.assume_init()
    };
    u32::try_from(status.f_type).is_ok_and(|it| it != 0 && !REMOTE.contains(&it))
}
