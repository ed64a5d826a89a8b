//! The effects of encryption on the reconciler and the kernel fallback. The encryption itself
//! happens on the underlay interface, behind both.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use viaduct_ir::{Frontend, Protocol};
use viaduct_nftables::{Elements, Family, Key};

/// The properties of the encryption between nodes.
#[derive(Clone, Debug)]
pub struct EncryptionOptions {
    /// The WireGuard UDP port.
    pub port: u16,
    /// The port of the kernel's standby device, if there is one. The host's firewall sees it.
    pub standby_port: Option<u16>,
    /// The bytes that encryption adds to a VXLAN packet.
    pub overhead: u16,
    /// Whether plaintext is forbidden.
    pub required: bool,
    /// The interface on which packets are encrypted. No VXLAN is sent through any other, such as an
    /// underlay that has just been recreated.
    pub interface: EncryptingInterface,
    /// The other nodes' ports that the host may reach only with encryption.
    pub frontends: PeerFrontends,
}

/// The ifindex of the interface that has the encryption programs, or 0. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct EncryptingInterface(Arc<AtomicU32>);

impl EncryptingInterface {
    /// Records the interface's ifindex, or 0 if no interface has the programs.
    pub fn set(&self, index: u32) {
        self.0.store(index, Ordering::Release);
    }

    pub(crate) fn is(&self, index: u32) -> bool {
        self.0.load(Ordering::Acquire) == index
    }
}

/// The NodePorts and hostPorts of the other nodes. Clones share the value.
#[derive(Clone, Debug, Default)]
pub struct PeerFrontends(Arc<Mutex<FrontendSets>>);

#[derive(Debug, Default, PartialEq)]
pub(crate) struct FrontendSets {
    /// The addresses that the other nodes accept as this node's.
    pub(crate) sources: Vec<IpAddr>,
    pub(crate) on_all_nodes: Elements,
    /// Indexed by [`Family`].
    pub(crate) by_address: [Elements; 2],
}

impl PeerFrontends {
    /// Replaces the ports, and the `sources` that the other nodes accept as this node's. Returns
    /// whether that is a change, which [`AgentHandle::sync_rules`](crate::AgentHandle::sync_rules)
    /// applies.
    pub fn set(
        &self,
        sources: &[IpAddr],
        node_ports: &[(Protocol, u16)],
        frontends: impl Iterator<Item = Frontend>,
    ) -> bool {
        let on_all_nodes = node_ports
            .iter()
            .map(|it| Key::new(it.0).and(it.1).element());
        let mut sets = FrontendSets {
            sources: sources.to_vec(),
            on_all_nodes: on_all_nodes.collect(),
            ..FrontendSets::default()
        };
        for it in frontends {
            sets.by_address[Family::of(it.address) as usize].insert(Key::from(it).element());
        }
        let mut current = self.lock();
        let has_changed = *current != sets;
        if has_changed {
            *current = sets;
        }
        has_changed
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, FrontendSets> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
