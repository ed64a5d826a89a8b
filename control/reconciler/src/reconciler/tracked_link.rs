//! Tracks an interface across renames: by name until it is first seen, then by ifindex.

use tracing::info;
use viaduct_netlink::LinkInfo;

/// The ifindex and current name of an interface that was found by its configured name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TrackedLink {
    /// The ifindex, or 0 if no interface is tracked.
    index: u32,
    /// The current name, or empty if no interface is tracked.
    name: String,
}

impl TrackedLink {
    /// Starts tracking the interface with ifindex `index`, and assumes that its current name is
    /// `configured`. If `index` is 0, no interface is tracked.
    pub(crate) fn new(index: u32, configured: &str) -> Self {
        match index {
            0 => Self::default(),
            index => Self {
                index,
                name: configured.to_owned(),
            },
        }
    }

    /// Returns the tracked ifindex, or 0 if the interface must be looked up by name.
    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    /// Returns the interface's current name, or `configured` if none is tracked.
    pub(crate) fn name<'a>(&'a self, configured: &'a str) -> &'a str {
        if self.name.is_empty() {
            configured
        } else {
            &self.name
        }
    }

    /// Starts or continues tracking `link`. Returns whether the tracked interface was renamed.
    pub(crate) fn track(&mut self, link: &LinkInfo, configured_name: &str) -> bool {
        let renamed = self.index == link.index && self.name != link.name;
        if renamed {
            info!(
                from = self.name,
                to = link.name,
                configured = configured_name,
                "an interface was renamed"
            );
        }
        self.index = link.index;
        self.name.clone_from(&link.name);
        renamed
    }

    /// Handles the removal of the interface with ifindex `index`. If that is the tracked interface,
    /// stops tracking it and returns `true`.
    pub(crate) fn link_removed(&mut self, index: u32) -> bool {
        let this = index != 0 && self.index == index;
        if this {
            *self = Self::default();
        }
        this
    }
}
