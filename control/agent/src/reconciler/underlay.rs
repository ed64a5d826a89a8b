//! Tracks the underlay interface and keeps the datapath attached to it.

use std::time::Instant;

use tracing::{info, warn};
use viaduct_fib::PortId;
use viaduct_netlink::{InterfaceAddress, LinkInfo};

use super::Reconciler;
use super::backoff::InterfaceBackoff;
use super::tracked_link::TrackedLink;
use crate::data_plane::DataPlane;
use crate::local_addresses::{UnderlayAddresses, unready_addresses};
use crate::next_hop::{Underlay, UnresolvedReason};
use crate::observe::ObservedUnderlay;
use crate::options::AgentOptions;

impl<D: DataPlane> Reconciler<D> {
    /// Reconciles the underlay with the observed state of its interface.
    pub(crate) fn observe_underlay(&mut self, observed: &ObservedUnderlay, now: Instant) {
        if let Some(link) = &observed.link {
            self.underlay_link.track(link, &self.options.underlay.name);
        }
        let underlay = self.reconcile_underlay(observed, now);
        self.set_underlay(underlay, now);
    }

    /// Handles the removal of the interface with ifindex `index`, and detaches the datapath if that
    /// interface was the underlay. The datapath's sockets on the interface are treated as lost,
    /// even if an interface with the same name and ifindex has been created afterwards.
    pub(super) fn underlay_removed(&mut self, index: u32, now: Instant) {
        if !self.underlay_link.link_removed(index) {
            return;
        }
        if let Some(encryption) = &self.options.underlay.encryption {
            encryption.interface.set(0);
        }
        self.release_underlay();
        self.set_underlay(Err(UnresolvedReason::UnderlayGone), now);
    }

    /// Returns whether the underlay has no Ethernet framing, like TUN and WireGuard devices. The
    /// datapath is then not attached to it, and the kernel forwards all traffic between nodes.
    pub(super) fn is_kernel_only(&self) -> bool {
        self.underlay_index != 0 && self.underlay_mac.is_none()
    }

    /// Returns the ifindex of the underlay interface, or 0 if none is in use.
    pub(crate) fn underlay_index(&self) -> u32 {
        self.underlay_index
    }

    /// Returns the tracked underlay interface.
    pub(crate) fn underlay_link(&self) -> &TrackedLink {
        &self.underlay_link
    }

    /// Returns whether it is time to retry attaching the underlay.
    pub(crate) fn underlay_due(&self, now: Instant) -> bool {
        self.underlay_backoff.retry_at().is_some_and(|at| at <= now)
    }

    fn set_underlay(&mut self, underlay: Result<Underlay, UnresolvedReason>, now: Instant) {
        if underlay == self.underlay {
            return;
        }
        match &underlay {
            Ok(underlay) => info!(
                mac = underlay.mac.map(display),
                mtu = underlay.mtu,
                "the underlay changed"
            ),
            Err(reason) => warn!(%reason, "the underlay cannot be used"),
        }
        self.underlay = underlay;
        self.status_stale = true;
        self.refresh_vteps();
        self.publish_soon(now);
    }

    /// Attaches the datapath to the underlay interface if possible. Returns the interface's
    /// properties, or the reason why the interface is unusable.
    fn reconcile_underlay(
        &mut self,
        observed: &ObservedUnderlay,
        now: Instant,
    ) -> Result<Underlay, UnresolvedReason> {
        let Some(link) = &observed.link else {
            self.release_underlay();
            return Err(UnresolvedReason::UnderlayGone);
        };
        if let Err(reason) = check_underlay_link(link, &self.options) {
            // As with pods, leave an unsupported interface to the kernel.
            self.release_underlay();
            return Err(reason);
        }
        if self.options.underlay.awaits_encryption(link.index) {
            self.release_underlay();
            let why = "it does not have the eBPF programs for encryption yet";
            return Err(UnresolvedReason::UnderlayNotAttached(why.to_owned()));
        }
        if link.mac.is_some() {
            self.ensure_underlay_attached(link, now)?;
        } else {
            self.release_underlay();
            self.underlay_index = link.index;
        }
        if !link.up {
            return Err(UnresolvedReason::UnderlayDown);
        }
        let addresses = self.choose_addresses(observed)?;
        Ok(Underlay {
            index: link.index,
            mac: link.mac,
            addresses,
            mtu: link.mtu,
        })
    }

    /// Attaches the datapath to the underlay interface `link`, unless it is already attached. If
    /// the interface's queues have changed, detaches the datapath and attaches it again. While the
    /// datapath is detached, the kernel forwards all traffic.
    fn ensure_underlay_attached(
        &mut self,
        link: &LinkInfo,
        now: Instant,
    ) -> Result<(), UnresolvedReason> {
        if self.underlay_index == link.index && !self.is_kernel_only() {
            if self.data_plane.underlay_queues_match() {
                self.sync_underlay_mac(link);
                return Ok(());
            }
            info!(interface = %link.name, "the underlay's queue count or MTU changed");
        }
        self.release_underlay();
        if !self.underlay_backoff.permits(link.index, now) {
            return match &self.underlay {
                Err(reason) => Err(reason.clone()),
                Ok(_) => Err(UnresolvedReason::UnderlayGone),
            };
        }
        if let Err(error) = self.data_plane.attach_underlay(link) {
            self.underlay_backoff.schedule_retry(link.index, now);
            return Err(UnresolvedReason::UnderlayNotAttached(error.to_string()));
        }
        self.underlay_index = link.index;
        self.underlay_mac = link.mac;
        self.underlay_backoff = InterfaceBackoff::default();
        Ok(())
    }

    /// Passes the underlay interface's MAC to the datapath if the MAC has changed. After a failure,
    /// the update is retried the next time the interface's state is read.
    fn sync_underlay_mac(&mut self, link: &LinkInfo) {
        let Some(mac) = link.mac.filter(|_| link.mac != self.underlay_mac) else {
            return;
        };
        match self.data_plane.set_port_mac(PortId::UNDERLAY, mac) {
            Ok(()) => self.underlay_mac = Some(mac),
            Err(error) => {
                warn!(interface = %link.name, %mac, %error, "cannot give the XDP program the underlay's new MAC: packets from other nodes \
                     use the kernel fallback");
            }
        }
    }

    pub(super) fn release_underlay(&mut self) {
        self.underlay_index = 0;
        if self.underlay_mac.take().is_none() {
            return;
        }
        if let Err(error) = self.data_plane.detach_underlay() {
            warn!(%error, "cannot detach completely from the underlay");
        }
    }

    /// Selects this node's underlay addresses and passes them to the datapath. If the underlay
    /// interface has lost its IPv4 or IPv6 address, the lost address is remembered in case it is
    /// assigned again.
    fn choose_addresses(
        &mut self,
        observed: &ObservedUnderlay,
    ) -> Result<UnderlayAddresses, UnresolvedReason> {
        let options = &mut self.options.underlay;
        let assigned = &observed.addresses;
        let chosen = options.choose_addresses(assigned);
        let all = chosen.or(options.addresses);
        if all != options.addresses {
            info!(from = ?options.addresses, to = ?all, "the node's addresses changed");
            options.addresses = all;
            self.nodes_stale = true;
        }
        if let Err(error) = self.data_plane.set_own_addresses(all) {
            warn!(%error, "cannot update this node's addresses in the datapath; the workers may not receive \
                 its packets");
        }
        self.sync_node_addresses();
        if chosen == UnderlayAddresses::default() {
            return Err(no_address_reason(all, assigned));
        }
        Ok(chosen)
    }
}

/// Builds the error for an underlay interface that has no address that this node can use.
/// `expected` holds the addresses that are configured or that the node used previously.
pub(crate) fn no_address_reason(
    expected: UnderlayAddresses,
    assigned: &[InterfaceAddress],
) -> UnresolvedReason {
    let mut reasons = unready_addresses(assigned);
    let lost: Vec<String> = expected.iter().map(|own| own.to_string()).collect();
    if lost.is_empty() {
        let reasons = match reasons.as_slice() {
            [] => String::new(),
            reasons => format!(" ({})", reasons.join("; ")),
        };
        return UnresolvedReason::NoAddress(reasons);
    }
    reasons.insert(0, lost.join(", "));
    UnresolvedReason::AddressesGone(reasons.join("; "))
}

/// Checks that `link` can be the underlay. An Ethernet interface needs an MTU that the datapath
/// supports. Any other interface needs the kernel fallback, and excludes encryption.
pub(crate) fn check_underlay_link(
    link: &LinkInfo,
    options: &AgentOptions,
) -> Result<(), UnresolvedReason> {
    let (mtu, most) = (link.mtu, options.mtu_limit(options.underlay.sockets));
    match link.mac {
        Some(_) if mtu > most => Err(UnresolvedReason::UnderlayMtuTooLarge { mtu, most }),
        None if options.fallback.is_none() || options.underlay.encryption.is_some() => {
            let kind = link.kind.clone().unwrap_or_else(|| "such".to_owned());
            Err(UnresolvedReason::UnderlayWithoutMac(kind))
        }
        _ => Ok(()),
    }
}
