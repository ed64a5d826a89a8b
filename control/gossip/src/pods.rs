//! Which pods a node has, as network policies know them: an address, and who is there.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Bytes of a label's key at most: a prefix of 253, a slash and a name of 63 (Kubernetes, "Labels and Selectors").
const MAX_KEY: usize = 317;
/// Bytes of a label's value at most, and of a namespace's name.
const MAX_VALUE: usize = 63;

/// What policies know pods by.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PodIdentity {
    /// Their namespace.
    pub namespace: String,
    /// Their labels.
    pub labels: BTreeMap<String, String>,
    /// Their ports that have names.
    pub ports: Vec<PodPort>,
}

/// A port that has a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PodPort {
    /// Its name.
    pub name: String,
    /// The IP protocol's number (IANA): 6 for TCP, 17 for UDP, 132 for SCTP.
    pub protocol: u8,
    /// Its number.
    pub port: u16,
}

/// Pods that policies cannot tell apart.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PodGroup {
    /// What they are known by.
    pub identity: PodIdentity,
    /// Their addresses.
    pub addresses: Vec<IpAddr>,
}

/// A node's pods, by address.
pub type NodePods = BTreeMap<IpAddr, Arc<PodIdentity>>;

/// The pods of all nodes that tell of them, by the nodes' names.
pub type Pods = BTreeMap<String, Arc<NodePods>>;

impl PodIdentity {
    /// Whether pods can be known by it. What people are shown has nothing that a terminal would act on.
    fn is_sound(&self) -> bool {
        let plain = |text: &str, most: usize| {
            let sign = |c: u8| c.is_ascii_alphanumeric() || b"-_./".contains(&c);
            text.len() <= most && text.bytes().all(sign)
        };
        !self.namespace.is_empty()
            && plain(&self.namespace, MAX_VALUE)
            && (self.labels.iter())
                .all(|(key, value)| plain(key, MAX_KEY) && plain(value, MAX_VALUE))
            && self.ports.iter().all(|port| plain(&port.name, MAX_VALUE))
    }
}

impl PodGroup {
    /// Whether there can be such pods.
    pub(super) fn is_sound(&self) -> bool {
        let possible =
            |it: &IpAddr| !it.is_multicast() && !it.is_unspecified() && !it.is_loopback();
        self.identity.is_sound() && self.addresses.iter().all(possible)
    }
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
    fn nobody_is_known_by_what_no_pod_has() {
        assert!(group("web", &["10.244.1.2", "fd00::2"]).is_sound());
        for (app, address) in [
            ("\u{1b}[2J", "10.244.1.2"),
            (&*"a".repeat(64), "10.244.1.2"),
            ("web", "0.0.0.0"),
            ("web", "ff02::1"),
        ] {
            assert!(!group(app, &[address]).is_sound(), "{app} {address}");
        }
        let mut nowhere = group("web", &["10.244.1.2"]);
        nowhere.identity.namespace.clear();
        assert!(!nowhere.is_sound());
    }
}
