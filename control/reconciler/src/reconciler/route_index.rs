//! An index of the desired routes to other nodes. With the index, the cost of an update is
//! proportional to the number of routes that change.
//!
//! An update is first planned, then committed. Planning has no side effects. It yields the FIB
//! updates, which the FIB applies atomically, and the changes to the index.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Bound;
use std::time::Instant;

use ipnet::IpNet;
use viaduct_encap::{MacAddr, Vni};
use viaduct_fib::{FibUpdate, NetworkId, NextHop, NextHopState, TunnelId};

use super::network_id;
use super::vtep::{PreviousVtepState, Vtep};
use crate::next_hop::OverlayHeaderFields;
use crate::observe::ObservedVtep;
use crate::options::{NetworkOptions, OptionsError, RouteOptions};

/// The key that identifies a tunnel. It consists of the network index, the VTEP IP, the VTEP MAC,
/// and a flag that is set if outer IPv6 UDP checksums are computed. Routes with the same key share
/// a tunnel.
type TunnelKey = (usize, IpAddr, MacAddr, bool);

/// A tunnel to one remote node in one network.
pub(super) struct NodeTunnel {
    pub(super) vtep: IpAddr,
    pub(super) overlay: OverlayHeaderFields,
    /// The number of routes that use the tunnel.
    routes: usize,
}

/// A route's claim to a prefix. If several routes claim the same prefix, the claim that sorts first
/// wins. In this order, a prefix that a route lists explicitly comes before the implicit host route
/// to a node's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RouteClaim {
    implied: bool,
    key: TunnelKey,
}

type NetworkPrefix = (NetworkId, IpNet);

/// The desired routes, indexed by tunnel, prefix, VTEP and neighbour.
#[derive(Default)]
pub(crate) struct RouteIndex {
    tunnels: BTreeMap<TunnelId, NodeTunnel>,
    ids: BTreeMap<TunnelKey, TunnelId>,
    /// The unused tunnel IDs below `next_id`.
    free: BTreeSet<TunnelId>,
    next_id: u32,
    claims: BTreeMap<NetworkPrefix, Vec<RouteClaim>>,
    pub(super) vteps: BTreeMap<IpAddr, Vtep>,
    /// All VTEPs, ordered by deadline ([`Vtep::due`]), so that the VTEPs that are due can be found
    /// without a full scan.
    due: BTreeSet<(Instant, IpAddr)>,
    /// The VTEPs reached through each underlay neighbour.
    by_neighbour: BTreeMap<IpAddr, BTreeSet<IpAddr>>,
    /// The VTEPs to which the kernel has no route, or to which the kernel's route uses an interface
    /// other than the underlay.
    off_underlay: BTreeSet<IpAddr>,
    /// Maps each address of a remote node to the number of routes that refer to that address.
    nodes: BTreeMap<IpAddr, usize>,
}

/// A route update that is planned but not yet committed.
#[derive(Default)]
pub(super) struct RoutePlan {
    /// The FIB updates to apply.
    pub(super) updates: Vec<FibUpdate>,
    /// The prefixes whose tunnel changes. Each prefix is listed with its new VTEP, or with `None`
    /// if the prefix is removed.
    pub(super) origins: Vec<(NetworkId, IpNet, Option<IpAddr>)>,
    claims: BTreeMap<NetworkPrefix, Vec<RouteClaim>>,
    new: BTreeMap<TunnelKey, (TunnelId, OverlayHeaderFields)>,
    gone: Vec<(TunnelKey, TunnelId)>,
    /// The change in each tunnel's route count.
    users: BTreeMap<TunnelKey, isize>,
    nodes: BTreeMap<IpAddr, isize>,
}

impl RoutePlan {
    /// Returns the IDs of the tunnels that the plan adds.
    pub(super) fn new_tunnels(&self) -> Vec<TunnelId> {
        self.new.values().map(|&(id, _)| id).collect()
    }
}

/// The effects of a committed route update.
#[derive(Default)]
pub(super) struct RouteCommitResult {
    /// The VTEPs that were added.
    pub(super) new_vteps: Vec<IpAddr>,
    /// Whether the set of node addresses changed.
    pub(super) nodes_changed: bool,
}

fn key(route: &RouteOptions) -> TunnelKey {
    (
        route.network,
        route.vtep,
        route.vtep_mac,
        route.udp_checksum6,
    )
}

/// Returns the prefixes that a route claims. In the default network, these include the remote
/// node's own addresses. The datapath's source address check must accept those addresses, because
/// the remote node uses them as the source of its own replies and of replies from the Services that
/// it NATs.
fn claims(route: &RouteOptions) -> impl Iterator<Item = (NetworkPrefix, RouteClaim)> {
    let key = key(route);
    let network = network_id(route.network);
    let of = move |implied| move |prefix| Some(((network?, prefix), RouteClaim { implied, key }));
    let own = route
        .ips()
        .all()
        .filter(move |_| network == Some(NetworkId(0)));
    let named = route.prefixes.iter().copied().filter_map(of(false));
    named.chain(own.map(IpNet::from).filter_map(of(true)))
}

impl RouteIndex {
    /// Returns the ID of the tunnel that `route` uses.
    pub(super) fn tunnel_of(&self, route: &RouteOptions) -> Option<TunnelId> {
        self.ids.get(&key(route)).copied()
    }

    pub(super) fn tunnel(&self, id: TunnelId) -> Option<&NodeTunnel> {
        self.tunnels.get(&id)
    }

    /// Records the kernel's route to `vtep`. Returns the VTEP's previous state, or `None` if the
    /// VTEP is unknown.
    pub(super) fn observe(
        &mut self,
        underlay: u32,
        vtep: IpAddr,
        observed: &ObservedVtep,
        now: Instant,
    ) -> Option<PreviousVtepState> {
        let state = self.vteps.get_mut(&vtep)?;
        let neighbours = state.neighbours.clone();
        self.due.remove(&(state.due(), vtep));
        let before = state.observe(underlay, vtep, observed, now);
        self.due.insert((state.due(), vtep));
        if observed.interfaces == [underlay] {
            self.off_underlay.remove(&vtep);
        } else {
            self.off_underlay.insert(vtep);
        }
        if neighbours != state.neighbours {
            let now = state.neighbours.clone();
            self.unlink_neighbours(vtep, &neighbours);
            for neighbour in now {
                self.by_neighbour.entry(neighbour).or_default().insert(vtep);
            }
        }
        Some(before)
    }

    /// Calls `take` for each VTEP whose neighbour probe or route lookup is due, and then records
    /// that VTEP's next deadline.
    pub(super) fn take_due(&mut self, now: Instant, mut take: impl FnMut(IpAddr, &mut Vtep)) {
        let due = self.due.iter().take_while(|(at, _)| *at <= now);
        for (at, vtep) in due.copied().collect::<Vec<_>>() {
            self.due.remove(&(at, vtep));
            if let Some(state) = self.vteps.get_mut(&vtep) {
                take(vtep, state);
                self.due.insert((state.due(), vtep));
            }
        }
    }

    /// Returns the earliest deadline of any VTEP.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.due.first().map(|(at, _)| *at)
    }

    fn unlink_neighbours(&mut self, vtep: IpAddr, neighbours: &[IpAddr]) {
        for neighbour in neighbours {
            if let Some(behind) = self.by_neighbour.get_mut(neighbour) {
                behind.remove(&vtep);
                if behind.is_empty() {
                    self.by_neighbour.remove(neighbour);
                }
            }
        }
    }

    /// Returns the VTEPs that have `neighbour` as a next hop on the underlay.
    pub(crate) fn vteps_via_neighbour(&self, neighbour: IpAddr) -> impl Iterator<Item = IpAddr> {
        self.by_neighbour
            .get(&neighbour)
            .into_iter()
            .flatten()
            .copied()
    }

    /// Returns the VTEPs whose kernel route might be affected by a change to `interface`.
    /// `interface` must not be the underlay interface.
    pub(crate) fn vteps_via_interface(&self, interface: u32) -> impl Iterator<Item = IpAddr> {
        let elsewhere = self.off_underlay.iter().copied();
        elsewhere.filter(move |vtep| {
            let state = self.vteps.get(vtep);
            state.is_some_and(|state| state.may_route_via(interface))
        })
    }

    /// Returns the addresses of all remote VTEPs.
    pub(crate) fn vteps(&self) -> impl Iterator<Item = IpAddr> {
        self.vteps.keys().copied()
    }

    /// Returns the VTEPs after `last` in address order, or all of them if `last` is `None`.
    pub(crate) fn vteps_after(&self, last: Option<IpAddr>) -> impl Iterator<Item = IpAddr> {
        let begin = last.map_or(Bound::Unbounded, Bound::Excluded);
        let vteps = self.vteps.range((begin, Bound::Unbounded));
        vteps.map(|(&vtep, _)| vtep)
    }

    /// Returns the addresses of all VTEPs' next hops on the underlay.
    pub(crate) fn next_hops(&self) -> BTreeSet<IpAddr> {
        let vteps = self.vteps.values();
        vteps.flat_map(|it| it.neighbours.iter().copied()).collect()
    }

    /// Returns the VTEPs whose path MTU has expired, and clears their timers. The caller must look
    /// up the kernel's routes to these VTEPs again.
    pub(crate) fn due_vteps(&mut self, now: Instant) -> Vec<IpAddr> {
        let mut due = Vec::new();
        self.take_due(now, |vtep, state| {
            if state.lookup_at.is_some_and(|at| at <= now) {
                state.lookup_at = None;
                due.push(vtep);
            }
        });
        due
    }

    /// Returns the VTEPs whose address lies in `prefix`.
    pub(crate) fn vteps_in(&self, prefix: IpNet) -> impl Iterator<Item = IpAddr> {
        let addresses = prefix.network()..=prefix.broadcast();
        self.vteps.range(addresses).map(|(&vtep, _)| vtep)
    }

    /// Returns whether there is a tunnel to `vtep` that uses the UDP port `port`. If `vni` is
    /// given, the tunnel must also use that VNI.
    pub(super) fn has_tunnel(&self, vtep: IpAddr, port: u16, vni: Option<Vni>) -> bool {
        let state = self.vteps.get(&vtep);
        let tunnels = state.into_iter().flat_map(|state| &state.tunnels);
        let mut ends = tunnels.filter_map(|id| Some(&self.tunnels.get(id)?.overlay));
        ends.any(|ends| ends.udp_port == port && vni.is_none_or(|vni| vni == ends.vni))
    }

    /// Returns the addresses of all remote nodes.
    pub(super) fn nodes(&self) -> impl Iterator<Item = IpAddr> {
        self.nodes.keys().copied()
    }

    /// Computes a plan for removing the routes in `removed` and adding those in `added`. The caller
    /// must already have validated each route individually.
    ///
    /// # Errors
    ///
    /// Returns [`OptionsError::DuplicatePrefix`] if two routes would have the same prefix.
    pub(super) fn plan(
        &self,
        networks: &[NetworkOptions],
        removed: &[&RouteOptions],
        added: &[&RouteOptions],
    ) -> Result<RoutePlan, OptionsError> {
        let mut plan = RoutePlan::default();
        for (routes, sign) in [(removed, -1), (added, 1)] {
            for route in routes {
                *plan.users.entry(key(route)).or_default() += sign;
                for node in route.ips().all() {
                    *plan.nodes.entry(node).or_default() += sign;
                }
                for (prefix, claim) in claims(route) {
                    self.plan_claim(&mut plan, prefix, claim, sign > 0);
                }
            }
        }
        for (&(_, prefix), claims) in &plan.claims {
            if let [first, second, ..] = claims[..]
                && !first.implied
                && !second.implied
            {
                let (_, vtep, ..) = second.key;
                return Err(OptionsError::DuplicatePrefix { prefix, vtep });
            }
        }
        self.plan_tunnels(&mut plan, networks);
        self.plan_prefixes(&mut plan);
        let gone = plan.gone.iter();
        let gone = gone.map(|&(_, tunnel)| FibUpdate::RemoveNextHop { tunnel });
        plan.updates.extend(gone);
        Ok(plan)
    }

    /// Records in `plan` a change to a route's `claim` to `prefix`. The claim is added if `add` is
    /// `true`, and removed otherwise.
    fn plan_claim(
        &self,
        plan: &mut RoutePlan,
        prefix: NetworkPrefix,
        claim: RouteClaim,
        add: bool,
    ) {
        let now = || self.claims.get(&prefix).cloned().unwrap_or_default();
        let claims = plan.claims.entry(prefix).or_insert_with(now);
        match claims.binary_search(&claim) {
            Ok(at) | Err(at) if add => claims.insert(at, claim),
            Ok(at) => drop(claims.remove(at)),
            Err(_) => {}
        }
    }

    fn plan_tunnels(&self, plan: &mut RoutePlan, networks: &[NetworkOptions]) {
        let mut ids = self.free.iter().copied();
        let mut beyond = (self.next_id..).map(TunnelId);
        for (&key, &change) in &plan.users {
            let known = self.ids.get(&key);
            let tunnel = known.and_then(|id| self.tunnels.get(id));
            let before = tunnel.map_or(0, |tunnel| tunnel.routes);
            match (known, before.saturating_add_signed(change)) {
                (Some(&id), 0) => plan.gone.push((key, id)),
                (None, 1..) => {
                    // An ID beyond the FIB's limit is harmless: the FIB rejects the update.
                    let id = ids.next().or_else(|| beyond.next());
                    let ends = networks
                        .get(key.0)
                        .map(|network| overlay_fields(network, key));
                    plan.new.extend(id.zip(ends).map(|new| (key, new)));
                }
                _ => {}
            }
        }
        for (&(_, vtep, ..), &(tunnel, _)) in &plan.new {
            let next_hop = NextHop {
                vtep,
                on_link: false,
                state: NextHopState::Unresolved,
            };
            plan.updates
                .push(FibUpdate::PutNextHop { tunnel, next_hop });
        }
    }

    fn plan_prefixes(&self, plan: &mut RoutePlan) {
        for (&(network, prefix), claims) in &plan.claims {
            let before = self.claims.get(&(network, prefix));
            let before = before.and_then(|all| all.first()).map(|claim| claim.key);
            let after = claims.first().map(|claim| claim.key);
            if before == after {
                continue;
            }
            let id = |key: TunnelKey| {
                let new = plan.new.get(&key).map(|&(id, _)| id);
                new.or_else(|| self.ids.get(&key).copied())
            };
            plan.updates.push(match after.and_then(id) {
                Some(tunnel) => FibUpdate::PutRemote {
                    network,
                    prefix,
                    tunnel,
                },
                None => FibUpdate::RemoveRemote { network, prefix },
            });
            let vtep = after.map(|(_, vtep, ..)| vtep);
            plan.origins.push((network, prefix, vtep));
        }
    }

    /// Applies `plan` to the index, after the FIB has accepted the plan's updates. The caller must
    /// then look up the kernel's routes to the new VTEPs.
    pub(super) fn commit(&mut self, plan: RoutePlan, now: Instant) -> RouteCommitResult {
        let mut changed = RouteCommitResult::default();
        for (key, id) in plan.gone {
            self.ids.remove(&key);
            self.tunnels.remove(&id);
            self.free.insert(id);
            let (_, vtep, ..) = key;
            if let Some(state) = self.vteps.get_mut(&vtep) {
                state.tunnels.remove(&id);
            }
        }
        for (&(_, vtep, ..), &(id, _)) in &plan.new {
            let state = self.vteps.entry(vtep).or_insert_with(|| {
                changed.new_vteps.push(vtep);
                self.off_underlay.insert(vtep);
                let state = Vtep::new(now);
                self.due.insert((state.due(), vtep));
                state
            });
            state.tunnels.insert(id);
        }
        for (key, (id, ends)) in plan.new {
            if !self.free.remove(&id) {
                self.next_id = self.next_id.max(id.0.saturating_add(1));
            }
            self.ids.insert(key, id);
            let (_, vtep, ..) = key;
            let tunnel = NodeTunnel {
                vtep,
                overlay: ends,
                routes: 0,
            };
            self.tunnels.insert(id, tunnel);
        }
        for (key, change) in plan.users {
            let tunnel = self.ids.get(&key).and_then(|id| self.tunnels.get_mut(id));
            if let Some(tunnel) = tunnel {
                tunnel.routes = tunnel.routes.saturating_add_signed(change);
            }
            let (_, vtep, ..) = key;
            let unused = |state: &Vtep| state.tunnels.is_empty();
            if self.vteps.get(&vtep).is_some_and(unused)
                && let Some(state) = self.vteps.remove(&vtep)
            {
                self.off_underlay.remove(&vtep);
                self.due.remove(&(state.due(), vtep));
                self.unlink_neighbours(vtep, &state.neighbours);
            }
        }
        for (prefix, claims) in plan.claims {
            if claims.is_empty() {
                self.claims.remove(&prefix);
            } else {
                self.claims.insert(prefix, claims);
            }
        }
        changed.nodes_changed = self.count_nodes(plan.nodes);
        changed
    }

    /// Applies `changes` to the reference counts of the remote nodes' addresses. Returns whether
    /// any address was added or removed as a result.
    fn count_nodes(&mut self, changes: BTreeMap<IpAddr, isize>) -> bool {
        let mut differs = false;
        for (node, change) in changes {
            let count = self.nodes.entry(node).or_default();
            let before = *count;
            *count = before.saturating_add_signed(change);
            differs |= (before == 0) != (*count == 0);
            if *count == 0 {
                self.nodes.remove(&node);
            }
        }
        differs
    }
}

fn overlay_fields(network: &NetworkOptions, key: TunnelKey) -> OverlayHeaderFields {
    let (_, vtep, remote_mac, udp_checksum6) = key;
    OverlayHeaderFields {
        vni: network.vni,
        udp_port: network.udp_port,
        udp_checksum6,
        dscp: network.dscp,
        local_mac: network.vtep_macs.for_underlay(vtep),
        remote_mac,
    }
}
