//! The reconciler's state for one local pod.

use std::time::Instant;

use viaduct_encap::MacAddr;
use viaduct_fib::{FibUpdateError, NetworkId, ReaderStuck};
use viaduct_netlink::LinkInfo;
use viaduct_nftables::UnsupportedName;

use super::backoff::InterfaceBackoff;
use super::network_id;
use super::tracked_link::TrackedLink;
use crate::binding::InterfaceBinding;
use crate::data_plane::{DataPlaneError, VethEnds};
use crate::observe::ObservedInterface;
use crate::options::InterfaceOptions;

/// A local pod's options and datapath state.
pub(super) struct Endpoint {
    /// The pod's options. Their `binding` field is updated with the current ifindex and MAC of the
    /// pod's interface.
    pub(super) options: InterfaceOptions,
    /// The originally requested rule for deciding which interface belongs to the pod.
    desired_binding: InterfaceBinding,
    pub(super) network: NetworkId,
    pub(super) state: EndpointState,
    /// Whether the datapath has been told that the pod runs its own XDP program.
    pub(super) own_xdp: bool,
    /// The last observed ifindex and name of the pod's interface.
    pub(super) link: TrackedLink,
    /// The pod's veth pair while it exists, even if the datapath is detached from it.
    pub(super) veth: Option<VethEnds>,
    /// The pod's backoff timer. While the pod is down, the timer schedules attempts to attach the
    /// datapath to the pod. Shortly after the pod comes up, the timer schedules further checks of
    /// the pod's interface.
    pub(super) backoff: InterfaceBackoff,
}

/// Whether the datapath is attached to a pod's interface.
pub(super) enum EndpointState {
    Up {
        /// The ifindex of the attached interface.
        index: u32,
        /// The pod's FIB entry.
        interface: viaduct_fib::PodInterface,
    },
    /// The datapath is detached from the pod. The kernel forwards all of the pod's packets and
    /// enforces the pod's network policies.
    Isolated {
        mac: Option<MacAddr>,
    },
    Down(DownReason),
}

/// The reason why the datapath is not attached to a pod's interface.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DownReason {
    #[error("it has not been checked yet")]
    New,
    #[error("its interface does not exist")]
    NoInterface,
    #[error(
        "the name {interface} has moved to another interface since the pod was added, and the \
         pod's packets would be delivered there"
    )]
    OtherInterface { pod: String, interface: String },
    #[error("{0}")]
    Name(UnsupportedName),
    #[error("its interface is down")]
    LinkDown,
    #[error("its interface has no MAC")]
    NoGatewayMac,
    #[error(
        "its MAC is unknown: the interface has no visible peer, and ARP or NDP for its addresses \
         gets no reply"
    )]
    NoMac,
    #[error("a network policy selects it, so only the fast path and the kernel serve it")]
    Isolated,
    #[error("it was removed or reconfigured")]
    Removed,
    #[error("the agent is stopping")]
    Stopping,
    #[error("{0}")]
    Table(#[from] FibUpdateError),
    #[error("{0}")]
    Stuck(#[from] ReaderStuck),
    #[error("{0}")]
    DataPlane(#[from] DataPlaneError),
}

impl DownReason {
    /// Returns advice for the operator on how to fix the problem that keeps the pod down.
    /// `interface` is the host end of the pod's veth pair.
    pub(crate) fn remedy(&self, interface: &str) -> String {
        match self {
            Self::New | Self::Isolated | Self::Removed | Self::Stopping => {
                "wait a few seconds: this is temporary".to_owned()
            }
            Self::NoInterface => format!(
                "start the pod again, or remove its entry if it is gone for good; if {interface} was renamed, give its new name"
            ),
            Self::OtherInterface { pod, .. } => format!(
                "remove the pod's entry (viaduct pod del {pod}), and add it again if the pod still exists"
            ),
            Self::Name(_) => "give the interface another name".to_owned(),
            Self::LinkDown => {
                format!("bring it up (ip link set {interface} up), or start the pod again")
            }
            Self::NoGatewayMac => {
                "connect the pod with an Ethernet interface, such as a veth pair".to_owned()
            }
            Self::NoMac => {
                "set the pod's `mac` (or viaduct pod add --mac), or start the pod again".to_owned()
            }
            Self::Table(_) | Self::Stuck(_) | Self::DataPlane(_) => {
                "fix the cause; Viaduct retries automatically".to_owned()
            }
        }
    }

    /// Returns whether the kernel sends a netlink event when the problem that keeps the pod down is
    /// resolved. If it does, no retry timer is needed.
    pub(super) fn is_cleared_by_event(&self) -> bool {
        matches!(
            self,
            Self::NoInterface | Self::OtherInterface { .. } | Self::LinkDown | Self::NoGatewayMac
        )
    }
}

impl Endpoint {
    /// Creates the state of a pod from validated options. The pod starts as down. Returns `None` if
    /// the index of the pod's network is out of range.
    pub(super) fn new(options: InterfaceOptions) -> Option<Self> {
        Some(Self {
            network: network_id(options.network)?,
            link: TrackedLink::new(options.binding.index(), &options.interface),
            desired_binding: options.binding.clone(),
            options,
            state: EndpointState::Down(DownReason::New),
            own_xdp: false,
            veth: None,
            backoff: InterfaceBackoff::default(),
        })
    }

    /// Updates the pod's requested interface binding.
    pub(super) fn bind(&mut self, desired: &InterfaceBinding) {
        self.options.binding.set_desired(desired);
        self.desired_binding.clone_from(desired);
    }

    /// Records the ends of the pod's veth pair. Keeps the pod's MAC if it cannot be observed.
    pub(super) fn observe_veth(&mut self, observed: &ObservedInterface) {
        let link = observed.link.as_ref();
        let link = link.filter(|it| self.options.binding.accepts(it));
        self.veth = link.and_then(|link| {
            let known = self.veth.filter(|it| it.ifindex == link.index);
            Some(VethEnds {
                ifindex: link.index,
                gateway_mac: link.mac?,
                mac: observed.mac.or(known.map(|it| it.mac))?,
            })
        });
    }

    /// Returns whether the current name, ifindex or MAC of the pod's interface differs from the
    /// options that were requested for the pod.
    pub(super) fn has_changed(&self) -> bool {
        self.interface() != self.options.interface || self.options.binding != self.desired_binding
    }

    /// Returns the current name of the pod's interface.
    pub(super) fn interface(&self) -> &str {
        self.link.name(&self.options.interface)
    }

    /// Returns when to check the pod's interface again.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.backoff.retry_at()
    }

    /// Returns the pod's MAC, if it is known.
    pub(super) fn mac(&self) -> Option<MacAddr> {
        match self.state {
            EndpointState::Up { interface, .. } => Some(interface.mac),
            EndpointState::Isolated { mac } => mac,
            EndpointState::Down(_) => self.options.configured_mac(),
        }
    }

    /// Returns whether the pod is up and selected by a network policy.
    pub(super) fn is_policy_enforced(&self) -> bool {
        matches!(&self.state, EndpointState::Up { interface, .. } if interface.policy_enforced)
    }

    /// Returns the pod's ifindex if the kernel evaluates network policies for its connections.
    pub(super) fn policy_enforced_ifindex(&self) -> Option<u32> {
        match self.state {
            EndpointState::Isolated { .. } => Some(self.link.index()).filter(|index| *index != 0),
            EndpointState::Up { index, interface } if interface.policy_enforced => Some(index),
            EndpointState::Up { .. } | EndpointState::Down(_) => None,
        }
    }

    /// Returns the ifindex that the datapath is attached to, if any.
    pub(super) fn attached(&self) -> Option<u32> {
        match self.state {
            EndpointState::Up { index, .. } => Some(index),
            EndpointState::Isolated { .. } | EndpointState::Down(_) => None,
        }
    }
}

/// Checks that `link` matches the pod's interface binding.
pub(super) fn check_binding(options: &InterfaceOptions, link: &LinkInfo) -> Result<(), DownReason> {
    if options.binding.accepts(link) {
        return Ok(());
    }
    Err(DownReason::OtherInterface {
        pod: options.name.clone(),
        interface: link.name.clone(),
    })
}

/// Checks that the pod interface `link` is up.
pub(super) fn check_link(link: &LinkInfo) -> Result<(), DownReason> {
    if !link.up {
        return Err(DownReason::LinkDown);
    }
    Ok(())
}

/// Checks that the datapath can attach to an observed pod. Returns the pod's interface on the host,
/// the MAC of that interface, and the pod's own MAC.
pub(crate) fn check_attachable(
    observed: &ObservedInterface,
) -> Result<(&LinkInfo, MacAddr, MacAddr), DownReason> {
    let link = observed.link.as_ref().ok_or(DownReason::NoInterface)?;
    check_link(link)?;
    let gateway_mac = link.mac.ok_or(DownReason::NoGatewayMac)?;
    let mac = observed.mac.ok_or(DownReason::NoMac)?;
    Ok((link, gateway_mac, mac))
}
