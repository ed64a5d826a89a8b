//! The state of a remote VTEP: its next hops, path MTU and timers.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use viaduct_fib::TunnelId;

use crate::interval::periodic;
use crate::next_hop::{self, PathMtuLimits, UnresolvedReason};
use crate::observe::ObservedVtep;
use crate::status::{FirstHop, MtuSource, RouteState};

/// The interval between probes of an unresolved neighbour.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between ARP or NDP probes of a resolved neighbour. The datapath's packets bypass
/// the kernel, so without probes the kernel's neighbour entry would expire.
const REVALIDATE_INTERVAL: Duration = Duration::from_secs(15);
/// The shortest interval between two path MTU probes of the same size.
const MTU_PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// How long to wait after a VTEP's path MTU has expired. When this delay ends, the kernel's route
/// to the VTEP is looked up again.
const PMTU_EXPIRY_DELAY: Duration = Duration::from_millis(50);

/// The next hops, path MTU and tunnels of a remote VTEP.
pub(super) struct Vtep {
    observed: ObservedVtep,
    pub(super) hops: Result<Vec<FirstHop>, UnresolvedReason>,
    /// The next hops in the FIB. The datapath cannot queue packets as the kernel does, so it keeps a
    /// flushed neighbour's MAC until the new resolution succeeds or fails.
    pub(super) forwarding_hops: Vec<FirstHop>,
    /// When to probe the VTEP's neighbours next.
    pub(super) probe_at: Instant,
    /// The time at which the kernel's route to the VTEP must be looked up again because a path MTU
    /// expires.
    pub(super) lookup_at: Option<Instant>,
    reported_mtu: Option<ReportedMtu>,
    /// A path MTU from a newly received ICMP error. The value takes effect at the next route
    /// lookup, unless the kernel has cached that MTU itself.
    pending_mtu: Option<ReportedMtu>,
    /// The size and time of the last path MTU probe.
    mtu_probe: Option<(u16, Instant)>,
    /// The VTEP's next-hop addresses on the underlay.
    pub(super) neighbours: Vec<IpAddr>,
    /// The tunnels to the VTEP, usually one per network.
    pub(super) tunnels: BTreeSet<TunnelId>,
    /// The VTEP's state as shown in the status.
    pub(super) state: Arc<RouteState>,
}

/// The next hops and MTU limits that a VTEP had before the latest lookup of its kernel route.
pub(super) struct PreviousVtepState {
    pub(super) hops: Result<Vec<FirstHop>, UnresolvedReason>,
    pub(super) limits: PathMtuLimits,
}

/// A path MTU from an ICMP error. The kernel has not necessarily cached this MTU.
#[derive(Clone, Copy)]
struct ReportedMtu {
    bytes: u32,
    until: Instant,
}

impl Vtep {
    /// Creates the state for a VTEP whose kernel route has not been looked up yet.
    pub(super) fn new(now: Instant) -> Self {
        let reason = UnresolvedReason::NoRoute;
        Self {
            observed: ObservedVtep::default(),
            state: Arc::new(RouteState::Unresolved {
                reason: reason.to_string(),
                mend: reason.remedy("the underlay"),
            }),
            hops: Err(reason),
            forwarding_hops: Vec::new(),
            probe_at: now,
            lookup_at: None,
            reported_mtu: None,
            pending_mtu: None,
            mtu_probe: None,
            neighbours: Vec::new(),
            tunnels: BTreeSet::new(),
        }
    }

    /// Returns whether a change to `interface`, which is not the underlay, might affect the route
    /// to the VTEP. This is the case if the route uses that interface, or if there is no route.
    pub(super) fn may_route_via(&self, interface: u32) -> bool {
        let named = &self.observed.interfaces;
        named.is_empty() || named.contains(&interface)
    }

    /// Returns whether the kernel's route has several next hops.
    pub(super) fn is_ecmp(&self) -> bool {
        self.observed.paths.len() > 1
    }

    /// Returns the route and path MTU limits towards the VTEP.
    pub(super) fn limits(&self) -> PathMtuLimits {
        let kernel = self.observed.mtu.map(|mtu| {
            let learned = mtu.expires.is_some();
            let by = if learned {
                MtuSource::Path
            } else {
                MtuSource::Route
            };
            (mtu.bytes, by)
        });
        PathMtuLimits {
            kernel,
            reported: self.reported_mtu.map(|told| told.bytes),
        }
    }

    /// Records the kernel's route to the VTEP, and returns the previous state.
    pub(super) fn observe(
        &mut self,
        underlay: u32,
        vtep: IpAddr,
        observed: &ObservedVtep,
        now: Instant,
    ) -> PreviousVtepState {
        let limits = self.limits();
        let hops = next_hop::first_hops(underlay, vtep, observed);
        self.neighbours = next_hop::neighbours_towards(underlay, vtep, observed).collect();
        self.observed = observed.clone();
        match &hops {
            Ok(hops) => self.forwarding_hops.clone_from(hops),
            Err(UnresolvedReason::NeighbourPending(_)) => {
                (self.forwarding_hops).retain(|it| self.neighbours.contains(&it.address));
            }
            Err(_) => self.forwarding_hops.clear(),
        }
        let before = std::mem::replace(&mut self.hops, hops);
        let addresses = |hops: &Result<Vec<FirstHop>, UnresolvedReason>| {
            let hops = hops.as_ref().ok()?;
            Some(hops.iter().map(|hop| hop.address).collect::<Vec<_>>())
        };
        let path_changed = addresses(&before)
            .zip(addresses(&self.hops))
            .is_some_and(|(before, now)| before != now);
        let learned = observed.mtu.filter(|mtu| mtu.expires.is_some());
        // Discard a report once the kernel has cached it, because the kernel's expiry then applies.
        // Also discard it if the path has changed.
        self.reported_mtu = self
            .pending_mtu
            .take()
            .or(self.reported_mtu)
            .filter(|told| {
                let known = learned.is_some_and(|mtu| mtu.bytes <= told.bytes);
                told.until > now && !known && !path_changed
            });
        let expires = learned.and_then(|mtu| mtu.expires);
        let expires = expires.map(|after| now + after);
        let report_expiry = self.reported_mtu.map(|told| told.until);
        let next = expires.into_iter().chain(report_expiry).min();
        self.lookup_at = next.map(|at| at + PMTU_EXPIRY_DELAY);
        if before != self.hops {
            self.schedule_probe(&before, now);
        }
        PreviousVtepState {
            hops: before,
            limits,
        }
    }

    /// Schedules the next ARP or NDP probe of the VTEP's next hops. A neighbour that is newly found
    /// to be unresolved is probed immediately. If a neighbour's resolution has failed, the
    /// neighbour has just been probed, so its next probe is delayed.
    fn schedule_probe(&mut self, before: &Result<Vec<FirstHop>, UnresolvedReason>, now: Instant) {
        let probed = match before {
            Err(
                UnresolvedReason::NeighbourPending(asked)
                | UnresolvedReason::NeighbourFailed(asked),
            ) => Some(asked),
            _ => None,
        };
        self.probe_at = match &self.hops {
            Err(UnresolvedReason::NeighbourPending(missing)) if probed != Some(missing) => now,
            Err(UnresolvedReason::NeighbourPending(_)) => self.probe_at.min(now + RESOLVE_INTERVAL),
            _ => now + self.probe_interval(),
        };
    }

    /// Records a path MTU from an ICMP error. The MTU takes effect the next time the kernel's route
    /// to the VTEP is looked up.
    pub(super) fn report_mtu(&mut self, bytes: u32, until: Instant) {
        self.pending_mtu = Some(ReportedMtu { bytes, until });
    }

    /// Returns the size of a path MTU probe, if one is due. A path without a router needs none.
    pub(super) fn take_mtu_probe(&mut self, vtep: IpAddr, now: Instant) -> Option<u16> {
        let RouteState::Resolved { mtu, .. } = *self.state else {
            return None;
        };
        let is_recent = |(size, at)| size == mtu && now < at + periodic(MTU_PROBE_INTERVAL);
        if self.neighbours == [vtep] || self.mtu_probe.is_some_and(is_recent) {
            return None;
        }
        self.mtu_probe = Some((mtu, now));
        Some(mtu)
    }

    /// Returns the time of the next neighbour probe or route lookup.
    pub(super) fn due(&self) -> Instant {
        self.lookup_at
            .map_or(self.probe_at, |at| at.min(self.probe_at))
    }

    /// Returns the interval between neighbour probes, which is shorter while any neighbour is
    /// unresolved.
    pub(super) fn probe_interval(&self) -> Duration {
        match &self.hops {
            Ok(hops) if hops.len() == self.neighbours.len() => periodic(REVALIDATE_INTERVAL),
            _ => RESOLVE_INTERVAL,
        }
    }
}
