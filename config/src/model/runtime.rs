//! The `[runtime]` table, and the paths of the files in its directories.

use std::path::PathBuf;

/// The `[runtime]` table: the directories for the agent's runtime state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuntimeConfig {
    /// The absolute path of the directory for control sockets and lock files.
    pub directory: PathBuf,
    /// The absolute path of the directory for pinned eBPF objects, in a mounted bpffs.
    pub bpffs: PathBuf,
}

impl Default for RuntimeConfig {
    fn default() -> Self {
        Self {
            directory: "/run/viaduct".into(),
            bpffs: "/sys/fs/bpf/viaduct".into(),
        }
    }
}

impl RuntimeConfig {
    /// Returns the path of the agent's control socket: `<directory>/<node>.sock`.
    pub fn socket_path(&self, node: &str) -> PathBuf {
        self.directory.join(format!("{node}.sock"))
    }

    /// Returns the path of the file that the agent locks while it runs: `<directory>/<node>.lock`.
    pub fn lock_path(&self, node: &str) -> PathBuf {
        self.directory.join(format!("{node}.lock"))
    }

    /// Returns the path of the file in which the agent records the sysctls that it has changed:
    /// `<directory>/<node>.settings`.
    pub fn sysctls_path(&self, node: &str) -> PathBuf {
        self.directory.join(format!("{node}.settings"))
    }

    /// Returns the path of the checkpoint file, which persists the pods and routes that CLI
    /// commands have added: `<directory>/<node>.commands`.
    pub fn checkpoint_path(&self, node: &str) -> PathBuf {
        self.directory.join(format!("{node}.commands"))
    }

    /// Returns the path of the file that persists the addresses learned from DNS responses:
    /// `<directory>/<node>.domains`.
    pub fn domains_path(&self, node: &str) -> PathBuf {
        self.directory.join(format!("{node}.domains"))
    }

    /// Returns the path of the connection history: `<directory>/<node>.history`.
    pub fn history_path(&self, node: &str) -> PathBuf {
        self.directory.join(format!("{node}.history"))
    }

    /// Returns the directory of the agent's pinned eBPF objects: `<bpffs>/<node>`.
    ///
    /// Dots become underscores, because bpffs rejects names with dots (`bpf_lookup` in
    /// kernel/bpf/inode.c). Node names have no underscores, so two nodes never collide.
    pub fn pin_directory(&self, node: &str) -> PathBuf {
        self.bpffs.join(node.replace('.', "_"))
    }
}
