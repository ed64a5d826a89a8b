//! Derives the outer headers for a remote node from the kernel's routes and neighbours.
//!
//! The functions here are pure: their results depend only on the observed state.
//!
//! The kernel fallback differs in two ways. It balances ECMP routes by `fib_multipath_hash_policy`,
//! which ignores ports by default, and it uses the network's `udp_checksum6` instead of a route's
//! own.

mod unresolved;

use std::net::IpAddr;

use viaduct_encap::ecn::Dscp;
use viaduct_encap::{MacAddr, Tunnel, TunnelParams, Vni};
use viaduct_fib::NextHopState;
use viaduct_netlink::{Neighbour, NeighbourState};

pub(crate) use self::unresolved::UnresolvedReason;
use crate::observe::{ObservedPath, ObservedVtep};
use crate::options::UnderlayAddresses;
use crate::status::{FirstHop, MtuSource};

/// The TTL or hop limit in the outer IP header of tunnel packets. The value is the initial TTL that
/// RFC 1700 recommends, and is also Linux's default.
const HOP_LIMIT: u8 = 64;
/// The minimum link MTU of IPv6, in bytes (RFC 8200 section 5).
pub(crate) const IPV6_MIN_MTU: u32 = 1280;
/// The maximum number of ECMP slots that flows are spread over.
const MAX_SLOTS: u32 = 64;

/// A usable underlay interface, which connects this node to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Underlay {
    /// The ifindex.
    pub(crate) index: u32,
    /// The interface's MAC, used as the outer source MAC. Without one, only the kernel builds
    /// tunnel packets.
    pub(crate) mac: Option<MacAddr>,
    /// This node's addresses on the interface, used as outer source addresses.
    pub(crate) addresses: UnderlayAddresses,
    /// The MTU, in bytes.
    pub(crate) mtu: u32,
}

/// The tunnel header fields that are specific to an overlay network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OverlayHeaderFields {
    /// The network's VNI.
    pub(crate) vni: Vni,
    /// Destination port of outer packets.
    pub(crate) udp_port: u16,
    /// Whether outer UDP checksums over IPv6 are computed.
    pub(crate) udp_checksum6: bool,
    /// DSCP of outer packets.
    pub(crate) dscp: Dscp,
    /// This node's VTEP MAC, used as the inner source MAC.
    pub(crate) local_mac: MacAddr,
    /// The remote node's VTEP MAC, used as the inner destination MAC.
    pub(crate) remote_mac: MacAddr,
}

/// Returns the next-hop addresses of the paths to `vtep` that use the underlay interface.
pub(crate) fn neighbours_towards(
    underlay: u32,
    vtep: IpAddr,
    observed: &ObservedVtep,
) -> impl Iterator<Item = IpAddr> {
    let by_underlay = move |path: &&ObservedPath| path.route.interface == underlay;
    let paths = observed.paths.iter().filter(by_underlay);
    paths.map(move |path| path.route.gateway.unwrap_or(vtep))
}

/// Returns the resolved next hops towards `vtep`. On success, the list has at least one element. A
/// path is skipped if it uses an interface other than `underlay`, or if its neighbour is
/// unresolved.
///
/// # Errors
///
/// If no path is usable, returns the first path's reason, or `NoRoute` if there is no path.
pub(crate) fn first_hops(
    underlay: u32,
    vtep: IpAddr,
    observed: &ObservedVtep,
) -> Result<Vec<FirstHop>, UnresolvedReason> {
    let mut hops = Vec::new();
    let mut reason = UnresolvedReason::NoRoute;
    for path in observed.paths.iter().rev() {
        match first_hop(underlay, vtep, path) {
            Ok(hop) => hops.push(hop),
            Err(why) => reason = why,
        }
    }
    hops.reverse();
    if hops.is_empty() {
        Err(reason)
    } else {
        Ok(hops)
    }
}

fn first_hop(
    underlay: u32,
    vtep: IpAddr,
    path: &ObservedPath,
) -> Result<FirstHop, UnresolvedReason> {
    if path.route.interface != underlay {
        let name = path.name.clone();
        return Err(name.map_or(
            UnresolvedReason::InterfaceGone,
            UnresolvedReason::OtherInterface,
        ));
    }
    let address = path.route.gateway.unwrap_or(vtep);
    match &path.neighbour {
        Some(known) if known.state == NeighbourState::Failed => {
            Err(UnresolvedReason::NeighbourFailed(address))
        }
        known => known
            .as_ref()
            .and_then(Neighbour::usable_mac)
            .map(|mac| FirstHop {
                address,
                mac,
                weight: path.route.weight,
            })
            .ok_or(UnresolvedReason::NeighbourPending(address)),
    }
}

/// The MTU for encapsulated packets to a remote node, and the origin of that MTU value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TunnelMtu {
    /// The maximum size of the outer IP packet, in bytes.
    pub(crate) bytes: u16,
    /// The origin of the limit.
    pub(crate) source: MtuSource,
}

/// The MTU limits of a path, other than the interface MTU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PathMtuLimits {
    /// The MTU of the kernel's route, paired with a value that indicates whether that MTU was
    /// configured or was learned by path MTU discovery.
    pub(crate) kernel: Option<(u32, MtuSource)>,
    /// A path MTU that an ICMP error has reported, if the kernel has not cached that MTU.
    pub(crate) reported: Option<u32>,
}

/// Returns the smallest of the interface, route and path MTUs.
pub(crate) fn tunnel_mtu(underlay_mtu: u32, limits: PathMtuLimits) -> TunnelMtu {
    let interface = Some((underlay_mtu, MtuSource::Interface));
    let reported = limits.reported.map(|bytes| (bytes, MtuSource::Path));
    let all = interface.into_iter().chain(limits.kernel).chain(reported);
    // The first minimum wins, so a tie is attributed to the interface.
    let (bytes, by) = all
        .min_by_key(|&(bytes, _)| bytes)
        .unwrap_or((underlay_mtu, MtuSource::Interface));
    TunnelMtu {
        bytes: u16::try_from(bytes).unwrap_or(u16::MAX),
        source: by,
    }
}

/// Returns the smallest path MTU that is accepted for the path to `vtep`, in bytes. A smaller
/// reported MTU is raised to this value, as the kernel does (`net.ipv4.route.min_pmtu`; RFC 8200
/// section 5).
pub(crate) fn min_path_mtu(vtep: IpAddr) -> u32 {
    if vtep.is_ipv4() { 552 } else { IPV6_MIN_MTU }
}

/// Builds the FIB's next-hop state for `vtep` from its resolved `hops` and `mtu`, the MTU for outer
/// packets. `ecmp` is `true` if the kernel's route has several next hops, counting those that are
/// not usable.
pub(crate) fn next_hop_state(
    underlay: &Underlay,
    vtep: IpAddr,
    (hops, ecmp): (&[FirstHop], bool),
    overlay: &OverlayHeaderFields,
    mtu: u16,
) -> NextHopState {
    let slots = slots(hops)
        .into_iter()
        .filter_map(|hop| tunnel(underlay, vtep, hop, overlay, mtu));
    let mut slots: Vec<Tunnel> = slots.collect();
    match (slots.len(), slots.pop()) {
        (_, None) => NextHopState::Unresolved,
        // The fast path leaves checksummed packets with a single path to the VXLAN device, which
        // may pick the failed gateway of an ECMP route, and caches it. Two slots prevent that.
        (1, Some(only)) if ecmp && only.computes_udp_checksum() => {
            NextHopState::Multipath([only.clone(), only].into())
        }
        (1, Some(only)) => NextHopState::Resolved(only),
        (_, Some(last)) => {
            slots.push(last);
            NextHopState::Multipath(slots.into())
        }
    }
}

/// Builds the table of ECMP slots, in which each next hop is repeated in proportion to its weight.
/// The weights are divided by their greatest common divisor, and are scaled down if their sum
/// exceeds [`MAX_SLOTS`].
fn slots(hops: &[FirstHop]) -> Vec<&FirstHop> {
    let weights = || hops.iter().map(|hop| u32::from(hop.weight.max(1)));
    let divisor = weights().fold(0, gcd).max(1);
    let sum = weights().sum::<u32>() / divisor;
    let slots = |hop: &FirstHop| {
        let weight = u32::from(hop.weight.max(1)) / divisor;
        if sum <= MAX_SLOTS {
            weight
        } else {
            (weight * MAX_SLOTS / sum).max(1)
        }
    };
    let repeated = hops
        .iter()
        .flat_map(|hop| std::iter::repeat_n(hop, slots(hop) as usize));
    repeated.collect()
}

fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}

/// Builds the tunnel header for one network's packets to `vtep`. Returns `None` if this node has no
/// address in the family of `vtep`, or no MAC.
fn tunnel(
    underlay: &Underlay,
    vtep: IpAddr,
    first_hop: &FirstHop,
    overlay: &OverlayHeaderFields,
    mtu: u16,
) -> Option<Tunnel> {
    Some(Tunnel::new(&TunnelParams {
        outer_source_mac: underlay.mac?,
        outer_destination_mac: first_hop.mac,
        source: underlay.addresses.same_family_as(vtep)?,
        destination: vtep,
        udp_port: overlay.udp_port,
        udp_checksum6: overlay.udp_checksum6,
        vni: overlay.vni,
        inner_source_mac: overlay.local_mac,
        inner_destination_mac: overlay.remote_mac,
        hop_limit: HOP_LIMIT,
        dscp: overlay.dscp,
        mtu,
    }))
}

/// Returns the size in bytes of the largest inner IP packet that fits in a tunnel over an underlay
/// with MTU `underlay_mtu`. The tunnel overhead depends only on the address family of `local`, the
/// tunnel's source address.
pub fn overlay_mtu(underlay_mtu: u32, local: IpAddr) -> u16 {
    let nowhere = Tunnel::new(&TunnelParams {
        outer_source_mac: MacAddr([0; 6]),
        outer_destination_mac: MacAddr([0; 6]),
        source: local,
        destination: local,
        udp_port: 0,
        udp_checksum6: false,
        vni: Vni::from_bytes([0; 3]),
        inner_source_mac: MacAddr([0; 6]),
        inner_destination_mac: MacAddr([0; 6]),
        hop_limit: HOP_LIMIT,
        dscp: Dscp::default(),
        mtu: u16::try_from(underlay_mtu).unwrap_or(u16::MAX),
    });
    nowhere.inner_mtu()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use viaduct_netlink::KernelNextHop;

    use super::*;

    const VTEP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
    const GATEWAY: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 254));
    const MAC: MacAddr = MacAddr([2, 0, 0, 0, 0, 9]);

    fn path(interface: u32, gateway: Option<IpAddr>, neighbour: Option<Neighbour>) -> ObservedPath {
        ObservedPath {
            route: KernelNextHop {
                interface,
                gateway,
                weight: 1,
            },
            name: (interface != 3).then(|| "eth9".into()),
            neighbour,
        }
    }

    fn first_hops(paths: &[ObservedPath]) -> Result<Vec<FirstHop>, UnresolvedReason> {
        let paths = paths.to_vec();
        let observed = ObservedVtep {
            paths,
            ..ObservedVtep::default()
        };
        super::first_hops(3, VTEP, &observed)
    }

    fn neighbour(state: NeighbourState) -> Neighbour {
        Neighbour {
            mac: Some(MAC),
            state,
        }
    }

    fn hop(address: IpAddr, weight: u16) -> FirstHop {
        FirstHop {
            address,
            mac: MAC,
            weight,
        }
    }

    #[test]
    fn unresolved_without_a_route() {
        assert_eq!(first_hops(&[]), Err(UnresolvedReason::NoRoute));
    }

    #[test]
    fn route_via_another_interface_is_skipped() {
        let other = path(1, None, None);
        let elsewhere = Err(UnresolvedReason::OtherInterface("eth9".into()));
        assert_eq!(first_hops(std::slice::from_ref(&other)), elsewhere);
        let known = path(3, None, Some(neighbour(NeighbourState::Valid)));
        assert_eq!(first_hops(&[other, known]), Ok(vec![hop(VTEP, 1)]));
    }

    #[test]
    fn the_neighbour_is_the_gateway_or_the_node_itself() {
        let known = Some(neighbour(NeighbourState::Valid));
        for (gateway, address) in [(Some(GATEWAY), GATEWAY), (None, VTEP)] {
            let hops = first_hops(&[path(3, gateway, known)]);
            assert_eq!(hops, Ok(vec![hop(address, 1)]));
        }
    }

    #[test]
    fn a_neighbour_must_be_resolved() {
        let hops = |neighbour: Option<Neighbour>| first_hops(&[path(3, Some(GATEWAY), neighbour)]);
        let pending = Err(UnresolvedReason::NeighbourPending(GATEWAY));
        assert_eq!(hops(None), pending);
        assert_eq!(hops(Some(neighbour(NeighbourState::Incomplete))), pending);
        let without_mac = Neighbour {
            mac: None,
            state: NeighbourState::Fixed,
        };
        assert_eq!(hops(Some(without_mac)), pending);
        let failed = Err(UnresolvedReason::NeighbourFailed(GATEWAY));
        assert_eq!(hops(Some(neighbour(NeighbourState::Failed))), failed);
        assert!(hops(Some(neighbour(NeighbourState::Fixed))).is_ok());
    }

    #[test]
    fn ecmp_uses_only_resolved_paths() {
        let dead = path(3, Some(GATEWAY), Some(neighbour(NeighbourState::Failed)));
        let pending = path(3, Some(GATEWAY), None);
        let known = path(3, None, Some(neighbour(NeighbourState::Valid)));
        let both = [dead.clone(), known.clone()];
        assert_eq!(first_hops(&both), Ok(vec![hop(VTEP, 1)]));
        assert_eq!(
            first_hops(&[known.clone(), known]).map(|hops| hops.len()),
            Ok(2)
        );
        // The error is that of the first path.
        let failed = Err(UnresolvedReason::NeighbourFailed(GATEWAY));
        assert_eq!(first_hops(&[dead, pending]), failed);
    }

    #[test]
    fn the_last_gateway_of_an_ecmp_route_is_not_left_to_the_vxlan_device() {
        let vtep: IpAddr = "2001:db8::2".parse().unwrap();
        let underlay = Underlay {
            index: 3,
            mac: Some(MAC),
            addresses: UnderlayAddresses::from_iter([vtep]),
            mtu: 1500,
        };
        let ends = OverlayHeaderFields {
            vni: Vni::from_bytes([0, 0, 1]),
            udp_port: 8472,
            udp_checksum6: true,
            dscp: Dscp::default(),
            local_mac: MAC,
            remote_mac: MAC,
        };
        let state = |ecmp| next_hop_state(&underlay, vtep, (&[hop(vtep, 1)], ecmp), &ends, 1500);
        assert!(matches!(state(false), NextHopState::Resolved(_)));
        assert!(matches!(state(true), NextHopState::Multipath(slots) if slots.len() == 2));
    }

    #[test]
    fn slots_are_proportional_to_weights() {
        let count = |weights: &[u16]| {
            let hops: Vec<FirstHop> = weights.iter().map(|&w| hop(VTEP, w)).collect();
            let slots = slots(&hops);
            let of = |hop: &FirstHop| {
                slots
                    .iter()
                    .filter(|slot| std::ptr::eq(**slot, hop))
                    .count()
            };
            hops.iter().map(of).collect::<Vec<_>>()
        };
        assert_eq!(count(&[1]), [1]);
        assert_eq!(count(&[7]), [1]);
        assert_eq!(count(&[1, 1]), [1, 1]);
        assert_eq!(count(&[2, 6]), [1, 3]);
        assert_eq!(count(&[256, 1]), [63, 1]);
        assert_eq!(count(&[]), [0; 0]);
    }

    #[test]
    fn tunnel_mtu_is_the_smallest_limit() {
        let mtu = |kernel, reported| {
            let mtu = tunnel_mtu(1500, PathMtuLimits { kernel, reported });
            (mtu.bytes, mtu.source)
        };
        assert_eq!(mtu(None, None), (1500, MtuSource::Interface));
        let same = Some((1500, MtuSource::Route));
        assert_eq!(mtu(same, None), (1500, MtuSource::Interface));
        let route = Some((1400, MtuSource::Route));
        assert_eq!(mtu(route, None), (1400, MtuSource::Route));
        assert_eq!(mtu(route, Some(1450)), (1400, MtuSource::Route));
        assert_eq!(mtu(route, Some(1300)), (1300, MtuSource::Path));
        let more = Some((9000, MtuSource::Path));
        assert_eq!(mtu(more, None), (1500, MtuSource::Interface));
        let jumbo = tunnel_mtu(100_000, PathMtuLimits::default());
        assert_eq!(jumbo.bytes, u16::MAX);
    }

    #[test]
    fn overlay_mtu_subtracts_the_tunnel_overhead() {
        assert_eq!(overlay_mtu(1500, VTEP), 1450);
        assert_eq!(overlay_mtu(9000, VTEP), 8950);
        assert_eq!(overlay_mtu(20, VTEP), 0);
        assert_eq!(overlay_mtu(1500, "2001:db8::1".parse().unwrap()), 1430);
    }
}
