//! The reply to `drops`: counts of dropped packets, by interface and reason.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The reply to `drops`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Drops {
    /// One row for each interface and reason.
    pub drops: Vec<DropRow>,
}

/// The number of packets that one interface lost for one reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DropRow {
    /// The interface's name, as `viaduct interfaces` lists it. A row that is not about a single
    /// interface has `(all)` or `(several)` instead.
    pub interface: String,
    /// The Kubernetes names of the affected pods, separated by commas. `None` if none is known.
    pub pod: Option<String>,
    /// What happened to the packets, and where.
    pub verdict: DropVerdict,
    /// The drop reason, such as `spoofed`. For network policies it is `ingress` or `egress`.
    pub reason: String,
    /// The number of packets.
    pub packets: u64,
    /// A one-sentence description of the reason.
    pub description: String,
    /// The network policies that deny the packets. `None` unless the verdict is `policy` or
    /// `audit`.
    #[serde(flatten)]
    pub denied_by: Option<DeniedBy>,
}

/// The network policies that denied the packets counted in one row of `viaduct drops`.
// No `serde(default)`: a row without `policies` must decode as `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedBy {
    /// The names of the policies that select the pods, separated by commas.
    pub policies: String,
    /// The `ClusterNetworkPolicy` rule that denied the packets, or `None` if they were denied
    /// because no rule allowed them.
    pub rule: Option<String>,
}

/// What happened to the packets of a [`DropRow`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DropVerdict {
    /// The packets were not dropped, but network policies in audit mode would have denied them.
    Audit,
    /// The row does not count drops. It counts a condition that is the usual cause of drops at an
    /// AF_XDP socket.
    Cause,
    /// A userspace worker dropped the packets.
    Dropped,
    /// An eBPF program dropped the packets. These drops are counted per interface.
    Ebpf,
    /// The kernel dropped the packets at an AF_XDP socket, in conntrack or by an nftables rule.
    Kernel,
    /// Network policies denied the packets.
    Policy,
    /// The packets were not dropped. A userspace worker passed them to the kernel.
    Punted,
    /// An XDP or tc program dropped the packets. These drops are summed over all interfaces.
    Xdp,
    /// A verdict that this version does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl DropVerdict {
    /// Returns whether a worker, an eBPF program or the kernel dropped the packets. Denials by
    /// network policies do not count.
    pub const fn is_datapath_drop(self) -> bool {
        matches!(self, Self::Dropped | Self::Ebpf | Self::Kernel | Self::Xdp)
    }
}

impl fmt::Display for DropVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Audit => "audit",
            Self::Cause => "cause",
            Self::Dropped => "dropped",
            Self::Ebpf => "hook",
            Self::Kernel => "kernel",
            Self::Policy => "policy",
            Self::Punted => "punted",
            Self::Xdp => "xdp",
            Self::Unknown => "unknown",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_policy_rows_have_policy_fields() {
        for denied_by in [None, Some(DeniedBy::default())] {
            let row = DropRow {
                denied_by,
                ..DropRow::default()
            };
            let json = serde_json::to_value(&row).unwrap();
            assert_eq!(json.get("rule").is_some(), row.denied_by.is_some());
            assert_eq!(serde_json::from_value::<DropRow>(json).unwrap(), row);
        }
    }
}
