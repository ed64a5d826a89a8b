//! Mounts the kernel's own filesystems.

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::ptr;

/// Creates a detached mount with fsopen(2) and fsmount(2). It needs no mount point, and
/// lasts only while the returned descriptor is open.
///
/// # Errors
/// Returns the system call's error, which is `EPERM` without `CAP_SYS_ADMIN`.
pub(crate) fn mount_detached(filesystem: &CStr) -> io::Result<OwnedFd> {
    /// Constants for the mount system calls, from `include/uapi/linux/mount.h`.
    const FSOPEN_CLOEXEC: libc::c_uint = 1;
    const FSMOUNT_CLOEXEC: libc::c_uint = 1;
    const FSCONFIG_CMD_CREATE: libc::c_uint = 6;
    let none = ptr::null::<libc::c_void>();
    // SAFETY: fsopen(2) reads the name, which is NUL-terminated.
    let context = into_owned_fd(unsafe {
        libc::syscall(libc::SYS_fsopen, filesystem.as_ptr(), FSOPEN_CLOEXEC)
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
