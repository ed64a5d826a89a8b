//! The kernel's side of encryption: the eBPF programs that steer the traffic between nodes through
//! WireGuard, and the kernel's own WireGuard device. The `viaduct-wireguard` crate has the workers.

mod heartbeat;
mod kernel_device;
mod steering;

use std::io;
use std::path::Path;

pub use self::heartbeat::EncryptionHeartbeat;
pub use self::kernel_device::{KernelPeer, KernelWireguard};
pub use self::steering::{EncryptionSteering, SteeringCounters, SteeringOptions, SteeringTable};
use crate::bpf::attach::has_tcx;
pub use crate::bpf::encryption::{NOTICE_LEN, NOTICE_PRIORITY, Notice};
use crate::bpf::has_btf;
use crate::error::RouterError;
use crate::pins::{ENCRYPTION_LINK, pins_with_prefix, remove_empty_dirs};

/// Checks that this kernel can run the encryption programs.
///
/// # Errors
/// Fails if the kernel has no tcx, or has no BTF although encryption is `required`.
pub fn check_encryption(required: bool) -> Result<(), RouterError> {
    let why = if !has_tcx() {
        "it needs Linux 6.6 (tcx); upgrade the kernel, or remove [encryption]"
    } else if required && !has_btf() {
        "mode = \"required\" needs /sys/kernel/btf/vmlinux; use a kernel with CONFIG_DEBUG_INFO_BTF"
    } else {
        return Ok(());
    };
    Err(RouterError::new("cannot encrypt", why))
}

/// Removes the encryption programs that are pinned in `pins`, and the kernel's WireGuard device.
/// Returns the number of programs removed.
///
/// # Errors
/// Fails if a pin or the device cannot be removed.
pub fn remove_encryption(pins: &Path) -> io::Result<usize> {
    KernelWireguard::remove()?;
    let links = pins_with_prefix(pins, ENCRYPTION_LINK)?;
    links.iter().try_for_each(std::fs::remove_file)?;
    if !links.is_empty() {
        remove_empty_dirs(pins);
    }
    Ok(links.len())
}
