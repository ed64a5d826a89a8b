//! Tracks the underlay interface and keeps the datapath attached to it.

use std::time::Instant;

use tracing::{info, warn};
use viaduct_encap::MacAddr;
use viaduct_fib::InterfaceId;
use viaduct_netlink::{InterfaceAddress, LinkInfo};

use super::Reconciler;
use super::backoff::InterfaceBackoff;
use super::tracked_link::TrackedLink;
use crate::data_plane::DataPlane;
use crate::local_addresses::{UnderlayAddresses, unready_addresses};
use crate::next_hop::{Underlay, UnresolvedReason};
use crate::observe::ObservedUnderlay;
use crate::options::AgentOptions;

/// The underlay interface, and the datapath's attachment to it.
pub(crate) struct UnderlayInterface {
    /// The ifindex of the underlay interface, or 0 if none is in use.
    index: u32,
    /// The underlay MAC that the datapath uses, or `None` if the datapath is not attached.
    mac: Option<MacAddr>,
    /// The last observed ifindex and name of the underlay interface, whether or not the datapath is
    /// attached to it.
    link: TrackedLink,
    state: Result<Underlay, UnresolvedReason>,
    /// Since when the interface has had no carrier or no address.
    pub(super) lost: Option<Instant>,
    /// Whether such a loss has ended since the last [`Self::take_return`].
    has_returned: bool,
    /// The backoff for attaching the underlay.
    backoff: InterfaceBackoff,
}

impl UnderlayInterface {
    pub(super) fn new() -> Self {
        let why = "it has not been checked yet";
        Self {
            index: 0,
            mac: None,
            link: TrackedLink::default(),
            state: Err(UnresolvedReason::UnderlayNotAttached(why.into())),
            lost: None,
            has_returned: false,
            backoff: InterfaceBackoff::default(),
        }
    }

    /// Returns the interface's properties, or the reason why it is unusable.
    pub(super) fn state(&self) -> Result<&Underlay, &UnresolvedReason> {
        self.state.as_ref()
    }

    /// Returns true once after the interface has regained its carrier or address.
    pub(crate) fn take_return(&mut self) -> bool {
        std::mem::take(&mut self.has_returned)
    }

    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.backoff.retry_at()
    }

    /// Returns whether the underlay has no Ethernet framing, like TUN and WireGuard devices. The
    /// datapath is then not attached to it, and the kernel forwards all traffic between nodes.
    pub(super) fn is_kernel_only(&self) -> bool {
        self.index != 0 && self.mac.is_none()
    }

    /// Returns the ifindex of the underlay interface, or 0 if none is in use.
    pub(crate) fn index(&self) -> u32 {
        self.index
    }

    /// Returns the tracked underlay interface.
    pub(crate) fn link(&self) -> &TrackedLink {
        &self.link
    }

    /// Returns whether it is time to retry attaching the underlay.
    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.backoff.retry_at().is_some_and(|at| at <= now)
    }

    /// Attaches the datapath to the underlay interface `link`, unless it is already attached. If
    /// the interface's queues have changed, detaches the datapath and attaches it again. While the
    /// datapath is detached, the kernel forwards all traffic.
    fn ensure_attached(
        &mut self,
        data_plane: &mut impl DataPlane,
        link: &LinkInfo,
        now: Instant,
    ) -> Result<(), UnresolvedReason> {
        if self.index == link.index && !self.is_kernel_only() {
            if data_plane.underlay_queues_match() {
                self.sync_mac(data_plane, link);
                return Ok(());
            }
            info!(interface = %link.name, "the underlay's queue count or MTU changed");
        }
        self.release(data_plane);
        if !self.backoff.permits(link.index, now) {
            return match &self.state {
                Err(reason) => Err(reason.clone()),
                Ok(_) => Err(UnresolvedReason::UnderlayGone),
            };
        }
        if let Err(error) = data_plane.attach_underlay(link) {
            self.backoff.schedule_retry(link.index, now);
            return Err(UnresolvedReason::UnderlayNotAttached(error.to_string()));
        }
        self.index = link.index;
        self.mac = link.mac;
        self.backoff = InterfaceBackoff::default();
        Ok(())
    }

    /// Passes the underlay interface's MAC to the datapath if the MAC has changed. After a failure,
    /// the update is retried the next time the interface's state is read.
    fn sync_mac(&mut self, data_plane: &mut impl DataPlane, link: &LinkInfo) {
        let Some(mac) = link.mac.filter(|_| link.mac != self.mac) else {
            return;
        };
        match data_plane.set_interface_mac(InterfaceId::UNDERLAY, mac) {
            Ok(()) => self.mac = Some(mac),
            Err(error) => {
                warn!(interface = %link.name, %mac, %error, "cannot give the XDP program the underlay's new MAC: packets from other nodes \
                     use the kernel fallback");
            }
        }
    }

    pub(super) fn release(&mut self, data_plane: &mut impl DataPlane) {
        self.index = 0;
        if self.mac.take().is_none() {
            return;
        }
        if let Err(error) = data_plane.detach_underlay() {
            warn!(%error, "cannot detach completely from the underlay");
        }
    }
}

impl<D: DataPlane> Reconciler<D> {
    /// Reconciles the underlay with the observed state of its interface.
    pub(crate) fn observe_underlay(&mut self, observed: &ObservedUnderlay, now: Instant) {
        if let Some(link) = &observed.link {
            self.underlay.link.track(link, &self.options.underlay.name);
        }
        let underlay = self.reconcile_underlay(observed, now);
        let is_lost = !observed.link.as_ref().is_some_and(|it| it.carrier)
            || matches!(
                underlay,
                Err(UnresolvedReason::NoAddress(_) | UnresolvedReason::AddressesGone(_))
            );
        if is_lost != self.underlay.lost.is_some() {
            self.underlay.lost = is_lost.then_some(now);
            self.underlay.has_returned = !is_lost;
            self.status_stale = true;
        }
        self.set_underlay(underlay, now);
    }

    /// Handles the removal of the interface with ifindex `index`, and detaches the datapath if that
    /// interface was the underlay. The datapath's sockets on the interface are treated as lost,
    /// even if an interface with the same name and ifindex has been created afterwards.
    pub(super) fn underlay_removed(&mut self, index: u32, now: Instant) {
        if !self.underlay.link.link_removed(index) {
            return;
        }
        if let Some(encryption) = &self.options.underlay.encryption {
            encryption.interface.set(0);
        }
        self.underlay.release(&mut self.data_plane);
        self.set_underlay(Err(UnresolvedReason::UnderlayGone), now);
    }

    fn set_underlay(&mut self, underlay: Result<Underlay, UnresolvedReason>, now: Instant) {
        if underlay == self.underlay.state {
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
        self.underlay.state = underlay;
        self.status_stale = true;
        self.refresh_vteps();
        self.fib.publish_soon(now);
    }

    /// Attaches the datapath to the underlay interface if possible. Returns the interface's
    /// properties, or the reason why the interface is unusable.
    fn reconcile_underlay(
        &mut self,
        observed: &ObservedUnderlay,
        now: Instant,
    ) -> Result<Underlay, UnresolvedReason> {
        let Some(link) = &observed.link else {
            self.underlay.release(&mut self.data_plane);
            return Err(UnresolvedReason::UnderlayGone);
        };
        if let Err(reason) = check_underlay_link(link, &self.options) {
            // As with pods, leave an unsupported interface to the kernel.
            self.underlay.release(&mut self.data_plane);
            return Err(reason);
        }
        if self.options.underlay.awaits_encryption(link.index) {
            self.underlay.release(&mut self.data_plane);
            let why = "it does not have the eBPF programs for encryption yet";
            return Err(UnresolvedReason::UnderlayNotAttached(why.to_owned()));
        }
        if link.mac.is_some() {
            self.underlay
                .ensure_attached(&mut self.data_plane, link, now)?;
        } else {
            self.underlay.release(&mut self.data_plane);
            self.underlay.index = link.index;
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

/// Checks that `link` can be the underlay. An interface that is not Ethernet needs the kernel
/// fallback, and excludes encryption.
pub(crate) fn check_underlay_link(
    link: &LinkInfo,
    options: &AgentOptions,
) -> Result<(), UnresolvedReason> {
    match link.mac {
        None if options.fallback.is_none() || options.underlay.encryption.is_some() => {
            let kind = link.kind.clone().unwrap_or_else(|| "such".to_owned());
            Err(UnresolvedReason::UnderlayWithoutMac(kind))
        }
        _ => Ok(()),
    }
}
