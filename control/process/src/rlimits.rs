//! Resource limits (getrlimit(2)).

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Raises the soft limits on locked memory and open files to their hard limits.
pub fn raise() {
    for limit in [Resource::RLIMIT_MEMLOCK, Resource::RLIMIT_NOFILE] {
        if let Ok((soft, hard)) = getrlimit(limit)
            && soft < hard
            && let Err(error) = setrlimit(limit, hard, hard)
        {
            tracing::warn!(?limit, %error, "cannot raise a soft resource limit to its hard limit");
        }
    }
}
