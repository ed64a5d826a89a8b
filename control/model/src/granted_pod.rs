//! The pods that the operator lets send from further source prefixes.

use std::sync::Arc;

use ipnet::IpNet;

use crate::node::Node;
use crate::object::{ObjectName, Objects};
use crate::pod::Pod;

/// A pod of any node that one of this node's `[[source_grants]]` selects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GrantedPod {
    /// The pod's name.
    pub name: ObjectName,
    /// The Pod object.
    pub pod: Arc<Pod>,
    /// The grant's prefixes, including the [refused](Self::is_refused) ones.
    pub prefixes: Vec<IpNet>,
}

impl GrantedPod {
    /// Returns whether the agents refuse to grant `prefix`, because it has a node's address.
    pub fn is_refused(prefix: &IpNet, nodes: &Objects<String, Node>) -> bool {
        let mut addresses = nodes.values().flat_map(|it| it.ips().all());
        addresses.any(|it| prefix.contains(&it))
    }
}
