//! The pod IPs and identities that nodes advertise for network policies.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// The maximum length of a label key: a 253-byte prefix, a slash and a 63-byte name (Kubernetes,
/// "Labels and Selectors").
const MAX_LABEL_KEY: usize = 317;
/// The maximum length in bytes of a label value, namespace or port name.
const MAX_LABEL_VALUE: usize = 63;

/// The attributes of a pod that network policies match on.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PodIdentity {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's labels.
    pub labels: BTreeMap<String, String>,
    /// The pod's named ports.
    pub ports: Vec<PodPort>,
}

/// A named container port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PodPort {
    /// The port name.
    pub name: String,
    /// The IANA protocol number: 6 for TCP, 17 for UDP, 132 for SCTP.
    pub protocol: u8,
    /// The port number.
    pub port: u16,
}

/// A set of pods that share one identity, so network policies treat them alike.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PodGroup {
    /// The namespace, labels and named ports that the pods share.
    pub identity: PodIdentity,
    /// The pods' IPs.
    pub addresses: Vec<IpAddr>,
}

/// The identities of one node's pods, by pod IP.
pub type NodePods = BTreeMap<IpAddr, Arc<PodIdentity>>;

/// The advertised pods of each node, by node name. Nodes that do not advertise pods have no entry.
pub type PodsByNode = BTreeMap<String, Arc<NodePods>>;

impl PodIdentity {
    /// Returns whether all strings in the pod identity have valid lengths and characters. The check
    /// also prevents terminal escape sequences from reaching the output of CLI commands.
    fn is_valid(&self) -> bool {
        let plain = |text: &str, max_len: usize| {
            let is_allowed = |c: u8| c.is_ascii_alphanumeric() || b"-_./".contains(&c);
            text.len() <= max_len && text.bytes().all(is_allowed)
        };
        !self.namespace.is_empty()
            && plain(&self.namespace, MAX_LABEL_VALUE)
            && (self.labels.iter())
                .all(|(key, value)| plain(key, MAX_LABEL_KEY) && plain(value, MAX_LABEL_VALUE))
            && self
                .ports
                .iter()
                .all(|port| plain(&port.name, MAX_LABEL_VALUE))
    }
}

impl PodGroup {
    /// Returns whether the identity is valid, and no IP is multicast, unspecified or loopback.
    pub(super) fn is_valid(&self) -> bool {
        self.identity.is_valid() && self.addresses.iter().copied().all(is_usable_address)
    }
}

/// Returns whether `address` is a valid address for a node to advertise, either as its own or as a
/// pod's.
pub(super) fn is_usable_address(address: IpAddr) -> bool {
    !address.is_multicast() && !address.is_unspecified() && !address.is_loopback()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn group(app: &str, addresses: &[&str]) -> PodGroup {
        let labels = [("app".to_owned(), app.to_owned())];
        PodGroup {
            identity: PodIdentity {
                namespace: "shop".to_owned(),
                labels: labels.into(),
                ports: Vec::new(),
            },
            addresses: (addresses.iter())
                .map(|it| it.parse().expect("an address"))
                .collect(),
        }
    }

    #[test]
    fn invalid_labels_and_addresses_are_rejected() {
        assert!(group("web", &["10.244.1.2", "fd00::2"]).is_valid());
        for (app, address) in [
            ("\u{1b}[2J", "10.244.1.2"),
            (&*"a".repeat(64), "10.244.1.2"),
            ("web", "0.0.0.0"),
            ("web", "ff02::1"),
        ] {
            assert!(!group(app, &[address]).is_valid(), "{app} {address}");
        }
        let mut nowhere = group("web", &["10.244.1.2"]);
        nowhere.identity.namespace.clear();
        assert!(!nowhere.is_valid());
    }
}
