//! Identifies the boot and the network namespace that persisted kernel state belongs to.

use serde::{Deserialize, Serialize};

/// Identifies a network namespace uniquely across reboots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetnsId {
    /// The boot ID, from `/proc/sys/kernel/random/boot_id`.
    pub boot: String,
    /// The namespace's cookie (`SO_NETNS_COOKIE`), which is never reused within a boot.
    pub namespace: u64,
}

impl NetnsId {
    /// Returns the ID of the namespace with this cookie in the current boot.
    pub fn in_current_boot(namespace: u64) -> Self {
        let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        Self {
            boot: boot.trim().to_owned(),
            namespace,
        }
    }
}
