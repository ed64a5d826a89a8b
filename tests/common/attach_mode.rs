//! The attach mode of a test's agents, which the environment and the kernel select.

use std::fs;

use super::needs;

/// Returns whether all agents attach their tc programs as clsact filters, because the kernel has
/// no tcx or `VIADUCT_TEST_MODE` selects them.
pub fn clsact() -> bool {
    kernel_version() < [6, 6]
        || std::env::var("VIADUCT_TEST_MODE").is_ok_and(|mode| mode == "clsact")
}

/// The attach mode of an agent's eBPF programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestAttachMode {
    /// The programs attach at tc with the eBPF fast path disabled, so the userspace workers forward
    /// all packets.
    Tc,
    /// The programs attach at tc with the eBPF fast path enabled. This is Viaduct's default mode.
    FastPath,
    /// AF_XDP mode.
    AfXdp,
}

impl TestAttachMode {
    /// Returns the attach mode for tests that do not choose one. `VIADUCT_TEST_MODE` selects
    /// `af-xdp` or `tc`. Any other value selects the default mode. The value `clsact`
    /// also selects the default mode, but with clsact filters instead of tcx links.
    pub fn from_env() -> Self {
        match std::env::var("VIADUCT_TEST_MODE").as_deref() {
            Ok("af-xdp") => Self::AfXdp,
            Ok("tc") => Self::Tc,
            _ => Self::FastPath,
        }
    }

    /// Skips the test unless `VIADUCT_TEST_MODE` selects the default mode.
    pub fn need_default() {
        needs::that(
            Self::from_env() == Self::FastPath,
            "the default attach mode",
        );
    }

    /// Skips the test unless `VIADUCT_TEST_MODE` selects a mode with the fast path.
    pub fn need_fast_path() {
        needs::that(Self::from_env().has_fast_path(), "the fast path");
    }

    /// Returns whether this mode has the fast path.
    pub fn has_fast_path(self) -> bool {
        self != Self::Tc
    }

    /// Returns the configuration lines that follow the header `[ebpf]`.
    pub const fn config_lines(self) -> &'static str {
        match self {
            Self::Tc => "fast_path = false",
            Self::FastPath => "",
            Self::AfXdp => "[af_xdp]\nenabled = true",
        }
    }
}

/// Returns the running kernel's major and minor version.
pub fn kernel_version() -> [u32; 2] {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("the release");
    let mut numbers = release.split(|it: char| !it.is_ascii_digit());
    [(); 2].map(|()| {
        numbers
            .next()
            .and_then(|it| it.parse().ok())
            .expect("a number")
    })
}
