//! Replaces the workers' small UMEMs with full-sized ones when the first interface needs AF_XDP.
//!
//! The kernel pins every page of a UMEM, and cannot resize one. While all interfaces are attached
//! at tc, a worker therefore has only the frames for its upcall veth. A socket cannot change its
//! UMEM, so the upcall veths are replaced too.

use std::io;

use nix::sys::resource::{Resource, getrlimit};

use super::{AttachHook, RouterOptions, TcRole};
use crate::error::{RouterError, describe_os_error};
use crate::frame::FRAME_SIZE;
use crate::tun::Tun;
use crate::upcall::UpcallNamespace;
use crate::xsk::{FrameArena, FrameId, UPCALL_FRAMES};

/// A UMEM and its free frames.
pub(super) type Arena = (FrameArena, Vec<FrameId>);

/// Allocates a worker's UMEM. Its first socket owns it, and others can share it only while that
/// socket is bound. That socket is bound to `tun`, which must outlive every port.
pub(super) fn anchored_arena(
    options: &RouterOptions,
    frames: usize,
    tun: &Tun,
    worker: usize,
) -> io::Result<Arena> {
    let frames = u32::try_from(frames).map_err(io::Error::other)?;
    let (area, frames) = FrameArena::new(frames, options.frame_size())?;
    let queue = u32::try_from(worker).map_err(io::Error::other)?;
    area.umem().anchor(tun.name(), queue)?;
    Ok((area, frames))
}

impl RouterOptions {
    /// Returns whether the workers can start with small UMEMs. While those are replaced, the fast
    /// path and the kernel fallback must forward, and both UMEMs count as locked memory.
    pub(super) fn can_defer_buffers(&self) -> bool {
        let full = self.frame_bytes();
        let both = full + UPCALL_FRAMES as u64 * u64::from(FRAME_SIZE);
        // A limit below `full` is of no concern: the agent then runs only with CAP_IPC_LOCK.
        let is_tight = getrlimit(Resource::RLIMIT_MEMLOCK)
            .is_ok_and(|(_, hard)| (full..both).contains(&(hard / self.workers as u64)));
        self.underlay == AttachHook::Tc
            && self.tc == TcRole::FastPath
            && !self.fail_closed
            && !self.lacks_fallback
            && !self.af_xdp
            && !is_tight
    }
}

/// Allocates a full-sized UMEM for each worker, and their anchor. Leaves the network namespace.
pub(super) fn full_arenas(options: &RouterOptions) -> Result<(Tun, Vec<Arena>), RouterError> {
    let failed = |e: io::Error| {
        let why = describe_os_error(&e, options.frame_bytes());
        RouterError::new("cannot allocate packet buffers for AF_XDP", why)
    };
    // The small UMEMs occupy the queues of the host's TUN device.
    UpcallNamespace::enter().map_err(failed)?;
    let anchor = Tun::create("anchor", options.workers)?;
    let frames = options.frames();
    let arenas = (0..options.workers).map(|it| anchored_arena(options, frames, &anchor, it));
    let arenas = arenas.collect::<io::Result<Vec<_>>>().map_err(failed)?;
    Ok((anchor, arenas))
}
