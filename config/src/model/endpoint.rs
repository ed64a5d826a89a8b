//! The description of a local pod's interface.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use super::{Hook, MemifPorts};
use crate::Mac;

/// A pod's bandwidth limit in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateConfig {
    /// The rate in bits per second, at least 1,000.
    pub bits_per_second: u64,
    /// The burst size in bits. The default is the amount of data sent in 50 ms at the configured
    /// rate, but no less than eight 1,514-byte frames.
    pub burst_bits: u64,
}

impl RateConfig {
    /// The valid rates in bits per second, up to 1 Tbit/s.
    pub(crate) const RATES: RangeInclusive<u64> = 1_000..=1_000_000_000_000;
    /// The range of valid burst sizes in bits. The upper limit of 16 Gbit ensures that the time to
    /// send one burst fits in a 64-bit integer, even at the minimum rate of 1 kbit/s.
    pub(crate) const BURSTS: RangeInclusive<u64> = 12_112..=16_000_000_000;

    /// Creates a limit without validating it. A `burst_bits` of `None` selects the default burst.
    pub fn new(bits_per_second: u64, burst_bits: Option<u64>) -> Self {
        let (smallest, largest) = Self::BURSTS.into_inner();
        let default_burst = (bits_per_second / 20).clamp(8 * smallest, largest);
        Self {
            bits_per_second,
            burst_bits: burst_bits.unwrap_or(default_burst),
        }
    }

    /// Returns the burst size in bits, or `None` if it is the default for this rate.
    pub fn custom_burst(self) -> Option<u64> {
        (self != Self::new(self.bits_per_second, None)).then_some(self.burst_bits)
    }
}

/// The network interface of a pod on this node. The value is created from a `[[pods]]` table, a CLI
/// command or CNI ADD, and is passed unchanged to the agent's reconciler.
///
/// The constraints on the fields hold for every endpoint in a [`Config`](super::Config).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Endpoint {
    /// The pod's unique name: 1 to 253 bytes without white space. Defaults to the interface name.
    pub name: String,
    /// The name of the host end of the pod's veth pair. The name is unique among the pods, and is 1
    /// to 15 bytes long.
    pub interface: String,
    /// Index into [`Config::networks`](super::Config::networks).
    pub network: usize,
    /// The pod's IP addresses. There is at least one, and no other pod in the network has the same
    /// address. The addresses lie inside this node's pod prefixes, unless the pod has
    /// [`moved`](Self::moved) here from another node. In that case they lie elsewhere in the
    /// cluster prefixes.
    pub addresses: Vec<IpAddr>,
    /// Whether the pod moved here from another node and kept its addresses.
    pub moved: bool,
    /// The pod's unicast MAC, or `None` to learn it from the veth pair.
    pub mac: Option<Mac>,
    /// The limit on traffic from the pod, or `None` if unlimited.
    pub egress: Option<RateConfig>,
    /// The limit on traffic to the pod, or `None` if unlimited.
    pub ingress: Option<RateConfig>,
    /// Where the eBPF program attaches to the pod's interface, at XDP or at tc. If `None`,
    /// `ebpf.pods` applies. A pod with a rate limit always uses [`Hook::Tc`].
    pub attach: Option<Hook>,
    /// The pod's namespace and labels, by which network policies select the pod. If `None`, the
    /// namespace and labels come from the Kubernetes Pod object, if one exists.
    pub identity: Option<PodIdentityConfig>,
    /// The ports whose traffic the pod receives on memif. Needs `netns`.
    pub memif_ports: Option<MemifPorts>,
    /// The absolute path of the pod's network namespace, in which the memif socket listens.
    pub netns: Option<PathBuf>,
    /// The line number of the `interface` key in the configuration file, starting at 1. It is 0 for
    /// a pod that a CLI command or CNI added.
    pub line: usize,
}

impl Endpoint {
    /// Returns the pod's namespace, if it is configured or its name is `NAMESPACE/NAME`.
    #[must_use]
    pub fn namespace(&self) -> Option<&str> {
        let configured = self.identity.as_ref().map(|it| &*it.namespace);
        configured.or_else(|| Some(self.name.split_once('/')?.0))
    }

    /// Returns whether the pod's network has a kernel fallback, which serves only the default
    /// network. `is_enabled` is the node's setting.
    #[must_use]
    pub const fn has_fallback(&self, is_enabled: bool) -> bool {
        is_enabled && self.network == 0
    }

    /// Returns whether the pod has a bandwidth limit in either direction.
    #[must_use]
    pub const fn has_limit(&self) -> bool {
        self.egress.is_some() || self.ingress.is_some()
    }
}

/// The namespace and labels by which network policies select a pod when there is no API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodIdentityConfig {
    /// The pod's namespace. Defaults to `default`.
    pub namespace: String,
    /// The pod's labels. They are small enough to fit in one gossip datagram.
    pub labels: BTreeMap<String, String>,
}
