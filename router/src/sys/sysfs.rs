//! Reads a network device's attributes from sysfs.

use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use super::mount_detached;

/// A device's directory in `/sys/class/net`.
pub(crate) struct DeviceDirectory {
    path: PathBuf,
    _mount: Option<OwnedFd>,
}

impl DeviceDirectory {
    /// Finds a device of this thread's network namespace. It mounts a new sysfs if it may, because
    /// `/sys` shows the devices of the namespace that mounted it.
    pub(crate) fn of(interface: &str) -> Self {
        let mount = mount_detached(c"sysfs").ok();
        let root = match &mount {
            Some(fd) => format!("/proc/self/fd/{}", fd.as_raw_fd()),
            None => "/sys".to_owned(),
        };
        Self {
            path: Path::new(&root).join("class/net").join(interface),
            _mount: mount,
        }
    }

    /// Reads an attribute, by its path in this directory.
    pub(crate) fn read(&self, attribute: &str) -> Option<String> {
        fs::read_to_string(self.path.join(attribute)).ok()
    }

    /// Returns the number of TX queues that the network stack may use (`real_num_tx_queues`).
    pub(crate) fn tx_queues(&self) -> Option<u32> {
        let entries = fs::read_dir(self.path.join("queues")).ok()?.flatten();
        let queues = entries.filter(|it| it.file_name().as_encoded_bytes().starts_with(b"tx-"));
        u32::try_from(queues.count()).ok().filter(|it| *it > 0)
    }
}
