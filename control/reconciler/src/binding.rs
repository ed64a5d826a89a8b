//! Matches a pod to its interface, by name alone or also by ifindex and MAC.

use viaduct_encap::MacAddr;
use viaduct_netlink::LinkInfo;

/// The rule that decides whether an interface with a pod's configured interface name belongs to
/// that pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum InterfaceBinding {
    /// Any interface that has the configured interface name belongs to the pod. Pods from the
    /// configuration file use this binding, because the file is written before their interfaces
    /// exist.
    #[default]
    Name,
    /// Only one specific interface belongs to the pod, namely the one that existed when the running
    /// pod was added to the agent. If the value is `None`, the pod binds to the first interface
    /// that appears with the configured interface name. A later interface with the same name
    /// belongs to another pod and must not receive this pod's packets.
    Interface(Option<InterfaceId>),
}

/// The ifindex and MAC that identify an interface independently of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InterfaceId {
    /// The interface's ifindex, which the kernel does not reuse in the network namespace until a
    /// reboot. The value is 0 if the interface is gone, or if the ifindex was recorded in another
    /// namespace or before a reboot.
    pub index: u32,
    /// The interface's MAC address, if it has one.
    pub mac: Option<MacAddr>,
}

impl InterfaceId {
    /// Returns the current ifindex and MAC of `link`.
    pub(crate) fn from_link(link: &LinkInfo) -> Self {
        Self {
            index: link.index,
            mac: link.mac,
        }
    }

    fn matches_link(self, link: &LinkInfo) -> bool {
        let numbered = self.index != 0 && self.index == link.index;
        numbered || (self.mac.is_some() && self.mac == link.mac)
    }
}

impl InterfaceBinding {
    /// Returns whether the interface `link` belongs to the pod. The caller passes an interface that
    /// has the pod's interface name, or had that name earlier.
    pub(crate) fn accepts(&self, link: &LinkInfo) -> bool {
        match self {
            Self::Name | Self::Interface(None) => true,
            Self::Interface(Some(known)) => known.matches_link(link),
        }
    }

    /// Returns the ifindex of the bound interface, or 0 if it is unknown.
    pub(crate) fn index(&self) -> u32 {
        match self {
            Self::Interface(Some(known)) => known.index,
            Self::Name | Self::Interface(None) => 0,
        }
    }

    /// Records the current ifindex and MAC of the pod's interface, unless the binding is by name.
    pub(crate) fn update_from_link(&mut self, link: &LinkInfo) {
        if let Self::Interface(known) = self {
            *known = Some(InterfaceId::from_link(link));
        }
    }

    /// Handles the removal of the interface whose ifindex is `index`. If the pod is bound to that
    /// interface, the stored ifindex is reset to 0.
    pub(crate) fn link_removed(&mut self, index: u32) {
        if let Self::Interface(Some(known)) = self
            && known.index == index
        {
            known.index = 0;
        }
    }

    /// Replaces this binding with `desired`. If both bindings refer to a specific interface and
    /// this one already knows the interface's ifindex and MAC, those values are kept.
    pub(crate) fn set_desired(&mut self, desired: &Self) {
        let learned = matches!(
            (&*self, desired),
            (Self::Interface(Some(_)), Self::Interface(_))
        );
        if !learned {
            self.clone_from(desired);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{link, mac};

    #[test]
    fn interface_matches_by_ifindex_or_mac() {
        let mut was = link(7, "pod-a");
        was.mac = Some(mac(1));
        let mut binding = InterfaceBinding::Interface(None);
        assert!(binding.accepts(&was));
        binding.update_from_link(&was);
        assert_eq!(binding.index(), 7);
        let with = |index, last| LinkInfo {
            mac: Some(mac(last)),
            ..link(index, "pod-a")
        };
        let admitted = |binding: &InterfaceBinding| {
            [(7, 1), (7, 2), (8, 1), (8, 2)]
                .map(|(index, last)| binding.accepts(&with(index, last)))
        };
        assert_eq!(admitted(&binding), [true, true, true, false]);
        // The ifindex of a removed interface does not match.
        binding.link_removed(6);
        assert_eq!(binding.index(), 7);
        binding.link_removed(7);
        assert_eq!(admitted(&binding), [true, false, true, false]);
        // With neither an ifindex nor a MAC, nothing matches.
        let nothing = InterfaceId {
            index: 0,
            mac: None,
        };
        let no_mac = LinkInfo {
            mac: None,
            ..link(7, "pod-a")
        };
        assert!(!InterfaceBinding::Interface(Some(nothing)).accepts(&no_mac));
        let mut name = InterfaceBinding::Name;
        name.update_from_link(&was);
        assert_eq!(name, InterfaceBinding::Name);
        assert!(admitted(&name).iter().all(|admitted| *admitted));
    }

    #[test]
    fn learned_identity_survives_reconfiguration() {
        let id = |index| {
            InterfaceBinding::Interface(Some(InterfaceId {
                index,
                mac: Some(mac(1)),
            }))
        };
        for (was, wanted, is) in [
            (id(3), id(4), id(3)),
            (id(3), InterfaceBinding::Interface(None), id(3)),
            (InterfaceBinding::Interface(None), id(4), id(4)),
            (id(3), InterfaceBinding::Name, InterfaceBinding::Name),
            (InterfaceBinding::Name, id(4), id(4)),
        ] {
            let mut binding = was;
            binding.set_desired(&wanted);
            assert_eq!(binding, is);
        }
    }
}
