//! The parameter combinations (test points) of the packet-rate benchmark: one base point, and
//! further points that each vary one parameter of the base point.

use std::fmt;
use std::net::Ipv4Addr;

use viaduct_pktgen::{FrameSizes, SendEngine};

use crate::family::Family;
use crate::testbed::{REMOTE_POD, TestbedSize};

/// The direction of traffic through the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, clap::ValueEnum)]
pub(crate) enum TunnelDirection {
    /// From pods to another node
    Encap,
    /// From another node to pods
    Decap,
}

impl TunnelDirection {
    pub(crate) const ALL: [Self; 2] = [Self::Encap, Self::Decap];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Encap => "encap",
            Self::Decap => "decap",
        }
    }
}

/// The form in which generated packets arrive at the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, clap::ValueEnum)]
pub(crate) enum PacketSource {
    /// sk_buffs, as from a pod's network stack (sent with AF_XDP)
    Skb,
    /// XDP frames, as from a NIC (sent with XDP live frames)
    Frames,
}

impl PacketSource {
    pub(crate) const ALL: [Self; 2] = [Self::Skb, Self::Frames];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Skb => "skb",
            Self::Frames => "frames",
        }
    }

    pub(crate) const fn engine(self) -> SendEngine {
        match self {
            Self::Skb => SendEngine::AfXdp,
            Self::Frames => SendEngine::Frames,
        }
    }
}

/// The parameter in which a test point differs from the base point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Dimension {
    Base,
    Sizes,
    Flows,
    Routes,
    Pods,
    /// IPv6 inside and outside the tunnel, with one pod and with the most pods
    Ipv6,
}

impl Dimension {
    pub(crate) const ALL: [Self; 6] = [
        Self::Base,
        Self::Sizes,
        Self::Flows,
        Self::Routes,
        Self::Pods,
        Self::Ipv6,
    ];
}

/// The values to test for each parameter, besides the base value.
pub(crate) struct SweepValues<'a> {
    pub(crate) sizes: &'a [FrameSizes],
    pub(crate) flows: &'a [u32],
    pub(crate) routes: &'a [u32],
    pub(crate) pods: &'a [u32],
}

/// One combination of traffic and testbed parameters, at which all systems are measured.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct TestPoint {
    pub(crate) case: TunnelDirection,
    pub(crate) source: PacketSource,
    pub(crate) size: FrameSizes,
    pub(crate) flows: u32,
    /// The address that the pods send to, or receive from.
    pub(crate) peer: Ipv4Addr,
    pub(crate) shape: TestbedSize,
}

impl TestPoint {
    /// Returns the base point: 64 bytes, one flow, one route, one pod.
    pub(crate) const fn base(case: TunnelDirection, source: PacketSource) -> Self {
        Self {
            case,
            source,
            size: FrameSizes::Fixed(64),
            flows: 1,
            peer: REMOTE_POD,
            shape: TestbedSize {
                pods: 1,
                routes: 1,
                family: Family::V4,
            },
        }
    }

    /// Returns the test points (combinations of benchmark parameters) that vary the parameter
    /// `dimension`. Only the point with the base parameters is measured with both kinds of
    /// generated packet, `sk_buff`s and XDP frames.
    pub(crate) fn sweep(
        case: TunnelDirection,
        dimension: Dimension,
        values: &SweepValues<'_>,
    ) -> Vec<Self> {
        let base = Self::base(case, PacketSource::Skb);
        let with = |flows, pods, routes| Self {
            flows,
            shape: TestbedSize {
                pods,
                routes,
                ..base.shape
            },
            ..base
        };
        let flows = values.flows.iter().copied().max().unwrap_or(1);
        match dimension {
            Dimension::Base => PacketSource::ALL
                .map(|source| Self::base(case, source))
                .to_vec(),
            Dimension::Sizes => {
                let sizes = values.sizes.iter();
                sizes.map(|&size| Self { size, ..base }).collect()
            }
            Dimension::Flows => {
                let flows = values.flows.iter();
                flows.map(|&flows| with(flows, 1, 1)).collect()
            }
            // Use many flows, each to a different prefix. Otherwise most of the table would be
            // unused.
            Dimension::Routes => {
                let routes = values.routes.iter();
                routes.map(|&routes| with(flows, 1, routes)).collect()
            }
            // One flow per pod.
            Dimension::Pods => {
                let pods = values.pods.iter();
                pods.map(|&pods| with(pods, pods, 1)).collect()
            }
            Dimension::Ipv6 => {
                let most = values.pods.iter().copied().max().filter(|pods| *pods > 1);
                let points = [1].into_iter().chain(most).map(|pods| Self {
                    // The generator's smallest IPv6 frame.
                    size: FrameSizes::Fixed(82),
                    flows: pods,
                    shape: TestbedSize {
                        pods,
                        routes: 1,
                        family: Family::V6,
                    },
                    ..base
                });
                points.collect()
            }
        }
    }

    pub(crate) fn is_base(&self) -> bool {
        *self == Self::base(self.case, self.source)
    }
}

impl fmt::Display for TestPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {} size {} flows {} routes {} pods {}{}",
            self.case.name(),
            self.source.name(),
            self.size,
            self.flows,
            self.shape.routes,
            self.shape.pods,
            self.shape.family.pick("", " IPv6")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_differ_in_one_dimension() {
        let others = SweepValues {
            sizes: &[FrameSizes::Imix],
            flows: &[100, 1000],
            routes: &[10_000],
            pods: &[16, 110],
        };
        let all: Vec<_> = Dimension::ALL
            .iter()
            .flat_map(|d| TestPoint::sweep(TunnelDirection::Decap, *d, &others))
            .collect();
        assert_eq!(all.len(), 10);
        assert_eq!(all.iter().filter(|p| p.is_base()).count(), 2);
        let shapes = |p: &TestPoint| (p.flows, p.shape.routes, p.shape.pods);
        assert!(all.iter().any(|p| shapes(p) == (1000, 10_000, 1)));
        assert!(all.iter().any(|p| shapes(p) == (110, 1, 110)));
        assert!(all.iter().all(|p| p.case == TunnelDirection::Decap));
    }
}
